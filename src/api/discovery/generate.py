#!/usr/bin/env python3
"""Generates resources.txt, the table of the built-in resources.

    generate.py --server URL --token TOKEN --checkout KUBERNETES > resources.txt

The server must serve all versions. Its storage version of a kind is derived from the storage version hash in discovery.
The checkout of kubernetes/kubernetes has the feature gates of resources, the releases that deprecate kinds, and the
versions that are no longer served. table.rs describes the format, and reads it.
"""
import base64
import glob
import hashlib
import os
import re
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), ".."))
import kube_apiserver

VERBS = {"create": "c", "delete": "d", "deletecollection": "D", "get": "g", "list": "l", "patch": "p", "update": "u", "watch": "w"}
# Kinds that moved to another group are still stored in the original one.
MOVED = {"events.k8s.io": ""}


def storage_hash(*gvk):
    return base64.b64encode(hashlib.sha256("/".join(gvk).encode()).digest()[:8]).decode()


def verbs(names):
    return "".join(VERBS[name] for name in names)


class Checkout:
    """The facts that a server doesn't publish."""

    def __init__(self, root: str) -> None:
        self.root = root
        # Group and version -> the directory of its Go package.
        self.packages: dict[tuple[str, str], str] = {}
        installed = re.findall(r"pkg/apis/(\w+)/install", self.read("pkg/controlplane/import_known_versions.go"))
        places = [(f"pkg/apis/{name}", f"staging/src/k8s.io/api/{name}") for name in installed]
        for name in ("apiextensions-apiserver/pkg/apis/apiextensions", "kube-aggregator/pkg/apis/apiregistration"):
            places.append((f"staging/src/k8s.io/{name}",) * 2)
        for internal, published in places:
            for version in re.findall(r'/(v\d\w*)"', self.read(f"{internal}/install/install.go")):
                group = re.findall(r'GroupName\s*=\s*"([^"]*)"', self.read(f"{published}/{version}/register.go"))[0]
                self.packages[group, version] = f"{published}/{version}"
        guard = r'if resource := "(\w+)";.*\n\s*if utilfeature\.DefaultFeatureGate\.Enabled\(features\.(\w+)\)'
        self.gates: dict[str, str] = dict(re.findall(guard, self.read("pkg/registry/*/rest/*.go")))

    def read(self, pattern: str) -> str:
        texts = []
        for name in sorted(glob.glob(os.path.join(self.root, pattern))):
            with open(name, encoding="utf-8") as file:
                texts.append(file.read())
        return "".join(texts)

    def deprecation(self, group: str, version: str, kind: str, minor: int) -> list[str]:
        """The words for a kind that the release 1.`minor` has deprecated."""
        text = self.read(self.packages[group, version] + "/zz_generated.prerelease-lifecycle.go")
        stages = dict(re.findall(rf"func \(in \*{kind}\) APILifecycle(\w+)\(\).*\n\s*return (.*)", text))
        if "Deprecated" not in stages or int(stages["Deprecated"].split(", ")[1]) > minor:
            return []
        words = [f"{stage.lower()}={stages[stage].replace(', ', '.')}" for stage in ("Deprecated", "Removed")]
        if "Replacement" in stages:
            words.append("use=" + "/".join(re.findall(r'"([^"]*)"', stages["Replacement"])))
        return words


def main():
    parser = kube_apiserver.parser("Generates resources.txt, the table of the built-in resources.")
    parser.add_argument("--checkout", required=True, metavar="DIR", help="a checkout of kubernetes/kubernetes")
    arguments = parser.parse_args()
    server, checkout = kube_apiserver.Server(arguments), Checkout(arguments.checkout)
    minor = int(server.get("/version")["minor"])
    items = server.discovery()
    hashes = {}
    for item in items:
        group = item["metadata"].get("name", "")
        for version in item["versions"]:
            group_version = f"{group}/{version['version']}".lstrip("/")
            # Aggregated discovery has no storage version hashes.
            for resource in server.get(f"/apis/{group_version}" if group else f"/api/{group_version}")["resources"]:
                if "storageVersionHash" in resource:
                    hashes[group_version, resource["name"]] = resource["storageVersionHash"]
    priorities = {}
    for service in server.get("/apis/apiregistration.k8s.io/v1/apiservices")["items"]:
        spec = service["spec"]
        priorities[spec.get("group", ""), spec["version"]] = spec["groupPriorityMinimum"], spec["versionPriority"]
    # Kinds whose DELETE returns the object instead of a Status.
    returned = set()
    for document in server.openapi():
        for methods in document["paths"].values():
            delete = methods.get("delete", {})
            if delete.get("x-kubernetes-action") == "delete":
                schema = delete["responses"]["200"]["content"]["application/json"]["schema"]["$ref"]
                if not schema.endswith(".Status"):
                    kind = delete["x-kubernetes-group-version-kind"]
                    returned.add((kind["group"], kind["version"], kind["kind"]))
    served = {(item["metadata"].get("name", ""), version["version"]) for item in items for version in item["versions"]}
    # Objects are stored in the preferred version that has their resource.
    preferred = {}
    for item in items:
        for version in item["versions"]:
            for resource in version["resources"]:
                preferred.setdefault((item["metadata"].get("name", ""), resource["resource"]), version["version"])
    for item in items:
        group = item["metadata"].get("name", "")
        for version in item["versions"]:
            version_name = version["version"]
            # The aggregator's own group has no APIService. It is always the first.
            high, low = priorities.get((group, version_name), ("first", 1))
            print(f"\n{group or 'core'}/{version_name} {high} {low}")
            for resource in version["resources"]:
                kind, plural = resource["responseKind"]["kind"], resource["resource"]
                scope = {"Namespaced": "n", "Cluster": "c"}[resource["scope"]]
                words = [plural, resource["singularResource"], kind, scope, verbs(resource["verbs"])]
                if "shortNames" in resource:
                    words.append("short=" + ",".join(resource["shortNames"]))
                if "categories" in resource:
                    words.append("categories=" + ",".join(resource["categories"]))
                group_version = f"{group}/{version_name}".lstrip("/")
                if (group_version, plural) in hashes:
                    home = MOVED.get(group, group)
                    stored = preferred[home, plural]
                    is_here = (home, stored) == (group, version_name)
                    words.append("stored" if is_here else f"stored={home or 'core'}/{stored}")
                    tried = (v for g, v in checkout.packages if g == home)
                    hashed = next(v for v in tried if storage_hash(home, v, kind) == hashes[group_version, plural])
                    if hashed != stored:
                        words.append(f"hashed={hashed}")
                if (group, version_name, kind) in returned:
                    words.append("returned")
                if plural in checkout.gates:
                    words.append("gate=" + checkout.gates[plural])
                print(*words, *checkout.deprecation(group, version_name, kind, minor))
                for sub in resource.get("subresources", ()):
                    of = sub["responseKind"]
                    line = [" " + sub["subresource"], of["kind"], verbs(sub["verbs"])]
                    if of["version"]:
                        line.append(f"of={of['group'] or 'core'}/{of['version']}")
                    print(*line)
    for group, version_name in sorted(checkout.packages.keys() - served):
        print(f"\n{group}/{version_name}")


main()

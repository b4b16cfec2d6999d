"""Generates the lines of src/replica/bootstrap/objects.txt, the objects that every cluster has from its start.

The roles and bindings are those with which Kubernetes tests its bootstrap policy. The objects of priority and fairness and
the priority classes exist only as Go code, so they stay as they are in the table.
"""
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped, unused-ignore]

TESTDATA = "plugin/pkg/auth/authorizer/rbac/bootstrappolicy/testdata"
FILES = [
    ["cluster-roles", "controller-roles"], ["namespace-roles"], ["cluster-role-bindings", "controller-role-bindings"],
    ["namespace-role-bindings"],
]
AGGREGATE = "rbac.authorization.k8s.io/"
# What the copy of Kubernetes in OpenShift adds: the beginnings of names, and the ends of rules.
DOWNSTREAM = ("system:openshift:", "system:controller:service-ca-cert-publisher", " endpointslices/restricted")


def join(values: Iterable[str]) -> str:
    return ",".join(value or "core" for value in values)


def place(named: dict[str, str]) -> str:
    return f"{named['namespace']}/{named['name']}" if "namespace" in named else named["name"]


def lines_of(item: dict[str, Any]) -> Iterator[str]:
    head = [item["kind"].lower(), place(item["metadata"])]
    if "roleRef" in item:
        yield " ".join([*head, item["roleRef"]["kind"], item["roleRef"]["name"]])
        yield from (f" to {subject['kind']} {place(subject)}" for subject in item.get("subjects") or [])
        return
    yield " ".join(head + [key.removeprefix(AGGREGATE) for key in item["metadata"]["labels"] if key.startswith(AGGREGATE)])
    for selector in item.get("aggregationRule", {}).get("clusterRoleSelectors", []):
        (label,) = selector["matchLabels"]
        yield f" aggregate {label.removeprefix(AGGREGATE)}"
    for rule in item["rules"] or []:
        if "nonResourceURLs" in rule:
            yield f" {join(rule['verbs'])} url {join(rule['nonResourceURLs'])}"
        else:
            names = " =" + join(rule["resourceNames"]) if "resourceNames" in rule else ""
            yield f" {join(rule['verbs'])} {join(rule['apiGroups'])} {join(rule['resources'])}{names}"


def generate(checkout: Path, present: list[str]) -> list[str]:
    lines: list[str] = []
    for names in FILES:
        texts = ((checkout / TESTDATA / f"{name}.yaml").read_text() for name in names)
        items = [item for text in texts for item in yaml.safe_load(text)["items"]]
        items = [item for item in items if not item["metadata"]["name"].startswith(DOWNSTREAM)]
        lines += [line for item in sorted(items, key=lambda item: place(item["metadata"])) for line in lines_of(item)]
    lines = [line for line in lines if not line.endswith(DOWNSTREAM)]
    return lines + present[next(at for at, line in enumerate(present) if line.startswith("prioritylevel ")):]

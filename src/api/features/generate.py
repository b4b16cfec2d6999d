#!/usr/bin/env python3
"""Generates table.rs, the table of the feature gates.

    generate.py --checkout ../kubernetes --help-text help.txt > table.rs

help.txt is the output of `kube-apiserver --help`. It must list the same alpha and beta gates as the checkout, with the
same defaults. mod.rs describes the columns.
"""
import argparse
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

STAGING = "staging/src/k8s.io"
# The packages that make up kube-apiserver. A gate that one of them asks for concerns the API server.
SERVER = [
    "cmd/kube-apiserver", "pkg/api", "pkg/apis", "pkg/auth", "pkg/controlplane", "pkg/kubeapiserver", "pkg/printers",
    "pkg/quota", "pkg/registry", "pkg/routes", "pkg/serviceaccount", "plugin", f"{STAGING}/apiextensions-apiserver",
    f"{STAGING}/apiserver", f"{STAGING}/kube-aggregator", f"{STAGING}/pod-security-admission",
]
# Gates that the API server asks for in a library that all components share.
SHARED = {"NativeHistograms"}
# The packages with the types of the API.
TYPES = [f"{STAGING}/api", f"{STAGING}/apiextensions-apiserver/pkg/apis/apiextensions/v1"]


class Spec(NamedTuple):
    stage: str
    default: bool
    locked: bool


def sources(checkout: Path, directories: list[str], pattern: str) -> Iterator[str]:
    for directory in directories:
        for path in sorted((checkout / directory).rglob(pattern)):
            parts = set(path.relative_to(checkout).parts)
            if not path.name.endswith("_test.go") and not parts & {"features", "testing", "test"}:
                yield path.read_text()


def specs(checkout: Path) -> dict[str, Spec]:
    """The latest stage of each gate, by the name of its constant."""
    found = {}
    listed = (checkout / "test/compatibility_lifecycle/reference/versioned_feature_list.yaml").read_text()
    for entry in listed.split("- name: ")[1:]:
        default, locked, stage = re.findall(r"default: (\w+)\s+lockToDefault: (\w+)\s+preRelease: (\w+)", entry)[-1]
        found[entry.split()[0]] = Spec(stage, default == "true", locked == "true")
    # The list lacks the gates of client-go, which every component accepts.
    client = (checkout / STAGING / "client-go/features/known_features.go").read_text()
    for name, versions in re.findall(r"^\t(\w+): \{\n(.*?)^\t\},", client, re.MULTILINE | re.DOTALL):
        last = [line for line in versions.splitlines() if "Version:" in line][-1]
        stage = re.findall(r"PreRelease: (\w+)", last)[0]
        found[name] = Spec(stage, "Default: true" in last.replace("LockToDefault", ""), "LockToDefault: true" in last)
    return found


def dependencies(definitions: str) -> dict[str, list[str]]:
    table = definitions.split("var defaultKubernetesFeatureGateDependencies = ")[1].split("\n}\n")[0]
    rows = re.findall(r"^\t(?:\w+\.)?(\w+): +\{(.*?)\},", re.sub(r"//.*", "", table), re.MULTILINE | re.DOTALL)
    return {name: sorted(set(re.findall(r"\b[A-Z]\w+", needed)) - {"Feature"}) for name, needed in rows}


def guarded_fields(checkout: Path) -> dict[str, set[str]]:
    """The fields that are marked with `+featureGate`, as `Type.field`."""
    found = defaultdict(set)
    for text in sources(checkout, TYPES, "types*.go"):
        for owner, body in re.findall(r"^type (\w+) struct \{\n(.*?)^\}", text, re.MULTILINE | re.DOTALL):
            gates: list[str] = []
            for line in body.splitlines():
                if marker := re.match(r"\s*// ?\+featureGate=([\w,]+)", line):
                    gates += marker[1].split(",")
                elif field := re.match(r'\s*\w.*json:"(\w+)', line):
                    for gate in gates:
                        found[gate].add(f"{owner}.{field[1]}")
                    gates = []
    return found


def check(gates: dict[str, Spec], help_text: str) -> None:
    lines = re.findall(r"kube:(\w+)=true\|false \((\w+) - default=(\w+)\)", help_text)
    shown = {(name, stage, default == "true") for name, stage, default in lines if name not in ("AllAlpha", "AllBeta")}
    listed = {name: spec for name, spec in gates.items() if spec.stage in ("Alpha", "Beta")}
    found = {(name, spec.stage.upper(), spec.default) for name, spec in listed.items()}
    if shown != found:
        sys.exit(f"the checkout and the help text differ in {sorted(shown ^ found)}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Generates table.rs, the table of the feature gates.")
    parser.add_argument("--checkout", type=Path, required=True, help="a checkout of kubernetes/kubernetes")
    parser.add_argument("--help-text", type=Path, required=True, help="the output of kube-apiserver --help")
    arguments = parser.parse_args()
    checkout = arguments.checkout
    definitions = (checkout / "pkg/features/kube_features.go").read_text()
    # A few constants are spelled differently from their gates.
    names = dict(re.findall(r'(\w+) +featuregate\.Feature = "(\w+)"', definitions))
    by_constant = specs(checkout)
    by_name = {names.get(constant, constant): spec for constant, spec in by_constant.items()}
    check(by_name, arguments.help_text.read_text())
    asked = SHARED.union(*(re.findall(r"[fF]eatures?\.(\w+)", text) for text in sources(checkout, SERVER, "*.go")))
    needs, fields = dependencies(definitions), guarded_fields(checkout)
    print("//! The feature gates of Kubernetes. Generated by `generate.py`: don't edit.\n")
    print("use super::{Spec, Stage};\n\ngates! {")
    for constant, spec in sorted(by_constant.items(), key=lambda item: names.get(item[0], item[0])):
        name = names.get(constant, constant)
        flags = f"default={spec.default} locked={spec.locked} server={constant in asked}".lower()
        needed = " ".join(names.get(other, other) for other in needs.get(constant, []))
        guarded = " ".join(f'"{field}"' for field in sorted(fields[name]))
        print(f"    {name} {spec.stage} {flags} needs=[{needed}] fields=[{guarded}];")
    print("}")


if __name__ == "__main__":
    main()

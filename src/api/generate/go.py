"""Reads the types of the API from the Go source of Kubernetes, with the markers in their comments."""
import json
import re
from pathlib import Path
from typing import NamedTuple

STAGING = "staging/src/k8s.io"
# The packages outside of `api`, by directory. A package is named by its group and version.
OTHERS = {
    "apiextensions-apiserver/pkg/apis/apiextensions/v1": "apiextensions/v1",
    "kube-aggregator/pkg/apis/apiregistration/v1": "apiregistration/v1",
    "apimachinery/pkg/apis/meta/v1": "meta/v1",
    "apimachinery/pkg/types": "types",
    "apimachinery/pkg/runtime": "runtime",
    "apimachinery/pkg/api/resource": "resource",
    "apimachinery/pkg/util/intstr": "intstr",
}
PRIMITIVE = {
    "string": "s", "bool": "b", "int32": "i", "int64": "l", "int": "l", "uint8": "i", "uint32": "l", "uint64": "l",
    "float64": "f", "interface{}": "J", "any": "J",
}
FIELD = re.compile(r"^(?:([A-Za-z_]\w*)\s+)?(\S+(?: \S+)*?)\s+`([^`]*)`")
CONSTANT = re.compile(r'^\s*(?:const\s+)?(?!type )(\w+)\s+(?:(\w+)\s+)?=\s*(?:(\w+)\()?("[^"]*"|[\w.]+)\)?\s*(?://.*)?$', re.MULTILINE)

# The values of each marker, such as `+listType=map`.
Markers = dict[str, list[str]]


class Field(NamedTuple):
    # `None` for an embedded struct.
    name: str | None
    type: str
    tags: dict[str, str]
    markers: Markers

    def json(self) -> list[str]:
        return self.tags.get("json", "").split(",")

    def number(self) -> str:
        return (self.tags.get("protobuf", "") + ",").split(",")[1]

    def is_inline(self) -> bool:
        return "inline" in self.json() or (not self.json()[0] and self.name is None)


def is_stable(version: str) -> bool:
    return "alpha" not in version and "beta" not in version


class Source:
    """The declarations of all packages. A type is named `core/v1.Pod`."""

    def __init__(self, checkout: Path) -> None:
        staging = checkout / STAGING
        versions = sorted(path for path in staging.glob("api/*/v[0-9]*") if path.parts[-2] != "testdata")
        places = {str(path.relative_to(staging)): "/".join(path.parts[-2:]) for path in versions} | OTHERS
        self.imports = {"k8s.io/" + path: package for path, package in places.items()}
        self.structs: dict[str, list[Field]] = {}
        self.named: dict[str, str] = {}
        self.aliases: set[str] = set()
        self.markers: dict[str, Markers] = {}
        self.groups: dict[str, str] = {}
        # The type and the value of each constant.
        self.constants: dict[str, tuple[str, str]] = {}
        # By kind: `Introduced`, `Deprecated` and `Removed` as `1.36`, and `Replacement` as `GROUP/VERSION/KIND`.
        self.lifecycles: dict[str, dict[str, str]] = {}
        for path, package in places.items():
            if not (staging / path).is_dir():
                raise SystemExit(f"{staging / path} is missing")
            for file in sorted((staging / path).glob("*.go")):
                if file.name == "zz_generated.prerelease-lifecycle.go":
                    self.read_lifecycles(package, file.read_text())
                elif not file.name.endswith("_test.go") and not file.name.startswith(("zz_", "generated")):
                    self.read(package, file.read_text())
        # An embedded struct may be an alias of one in another version.
        for fields in self.structs.values():
            fields[:] = [f if f.name else f._replace(type=self.named.get(f.type, f.type)) for f in fields]

    def read_lifecycles(self, package: str, text: str) -> None:
        for kind, stage, value in re.findall(r"func \(in \*(\w+)\) APILifecycle(\w+)\(\).*\n\s*return (.*)", text):
            told = "/".join(re.findall(r'"([^"]*)"', value)) or value.replace(", ", ".")
            self.lifecycles.setdefault(f"{package}.{kind}", {})[stage] = told

    def read(self, package: str, text: str) -> None:
        imported = re.findall(r'^\s*(?:import\s+)?(\w+\s+)?"(k8s\.io/[^"]+)"', text, re.MULTILINE)
        imports = {a.strip() or path.rsplit("/", 1)[1]: self.imports[path] for a, path in imported if path in self.imports}
        if group := re.search(r'GroupName\s*=\s*"([^"]*)"', text):
            self.groups[package] = group[1]
        text = re.sub(r"^\s*/\*.*?\*/", "", text, flags=re.DOTALL | re.MULTILINE)
        for name, declared, converted, value in CONSTANT.findall(text):
            known = value if value.startswith('"') or value.isdigit() else self.resolve(package, imports, value)
            self.constants[f"{package}.{name}"] = (f"{package}.{declared or converted}", known)
        markers: Markers = {}
        fields: list[Field] | None = None
        for line in map(str.strip, text.split("\n")):
            if line.startswith("//"):
                if marker := re.match(r"//\s*\+([\w:.-]+)(?:=(.*))?$", line):
                    markers.setdefault(marker[1], []).append(marker[2] or "")
                continue
            if fields is not None:
                if line == "}":
                    fields = None
                elif field := FIELD.match(line):
                    tags = dict(re.findall(r'(\w+):"([^"]*)"', field[3]))
                    fields.append(Field(field[1], self.resolve(package, imports, field[2]), tags, markers))
                markers = {}
                continue
            if struct := re.match(r"type (\w+) struct ?\{(\}?)$", line):
                self.markers[f"{package}.{struct[1]}"] = markers
                found = self.structs.setdefault(f"{package}.{struct[1]}", [])
                fields = None if struct[2] else found
            elif (other := re.match(r"type (\w+) (?:= )?([\w.\[\]*]+)(?:\s*//.*)?$", line)) and other[2] != "func":
                self.markers[f"{package}.{other[1]}"] = markers
                self.named[f"{package}.{other[1]}"] = self.resolve(package, imports, other[2])
                self.aliases |= {f"{package}.{other[1]}"} if " = " in other[0] else set()
            if line:
                markers = {}

    def resolve(self, package: str, imports: dict[str, str], kind: str) -> str:
        """A Go type with full package names: '*', '[]' and 'map[K]' before a name."""
        if prefix := re.match(r"\*|\[\]", kind):
            return prefix[0] + self.resolve(package, imports, kind[prefix.end():])
        if pair := re.match(r"map\[([\w.]+)\](.*)$", kind):
            return f"map[{self.resolve(package, imports, pair[1])}]{self.resolve(package, imports, pair[2])}"
        if kind in PRIMITIVE or kind == "byte":
            return kind
        alias, _, name = kind.rpartition(".")
        return f"{imports.get(alias, alias) or package}.{name}"

    def constant(self, name: str) -> object:
        value = self.constants[name][1]
        return self.constant(value) if value in self.constants else json.loads(value)

    def enum(self, kind: str) -> list[str]:
        if not self.markers.get(kind, {}).keys() & {"enum", "k8s:enum"}:
            return []
        return sorted({str(self.constant(name)) for name, (of, _) in self.constants.items() if of == kind})

    def packages(self) -> dict[str, str]:
        """The packages by group version, such as `core/v1` or `storage.k8s.io/v1`."""
        versioned = ((package, group) for package, group in self.groups.items() if package != "meta/v1")
        return {f"{group or 'core'}/{package.split('/')[1]}": package for package, group in versioned}

    def declared(self, package: str) -> list[str]:
        return [name.removeprefix(package + ".") for name in self.structs if name.startswith(package + ".")]

"""Builds the packages and images for blank machines from conda-forge's and Debian's binaries."""

import hashlib
import os
import platform
import tempfile
from pathlib import Path

from tests.harness.machines.commands import call, program
from tests.harness.machines.images import busybox, write_image
from tests.harness.machines.pages import REPOSITORY

BINARIES = ("kube-controller-manager", "kube-proxy", "kube-scheduler", "kubectl", "kubelet")
SCRIPT = REPOSITORY / "deploy/package-kubernetes"


def installed_version() -> str:
    return call("kubelet", "--version").split()[-1]


def write_inputs(directory: Path, version: str) -> None:
    """conda-forge has only one minor version that Kontiki serves. Any other is the same code with a patched version string."""
    installed = installed_version()
    assert len(version) == len(installed)
    for name in BINARIES:
        if version == installed:
            (directory / name).symlink_to(program(name))
        else:
            (directory / name).write_bytes(program(name).read_bytes().replace(installed.encode(), version.encode()))
    pause = ["busybox", "sh", "-c", "trap exit TERM; busybox sleep inf & wait"]
    write_image(directory / "pause.tar", ["pause:test"], [busybox()], pause)
    write_image(directory / "coredns.tar", ["coredns:test"], [program("coredns")], ["coredns"])


def kubernetes_package(version: str) -> Path:
    """Builds the Kubernetes package, unless the cache has one from the same inputs."""
    digest = hashlib.sha256()
    helpers = sorted(SCRIPT.parent.glob("packaging/*.py"))
    for script in (SCRIPT, *helpers, Path(__file__), Path(__file__).with_name("images.py")):
        digest.update(script.read_bytes())
    for binary in (*map(program, (*BINARIES, "coredns")), busybox()):
        digest.update(f"{binary} {binary.stat().st_size} {binary.stat().st_mtime}".encode())

    cache = Path(os.environ["BLANK_ROOT"]).with_name("kubernetes-packages") / version
    out = cache / digest.hexdigest()
    if not any(out.glob("*.deb")):
        for outdated in cache.glob("*/*.deb"):
            outdated.unlink()
        with tempfile.TemporaryDirectory() as inputs:
            write_inputs(Path(inputs), version)
            call(SCRIPT, version, "--from-dir", inputs, "--allow-missing-licenses", "--out", out)
    return next(out.glob("*.deb"))


def kontiki_package(binary: Path, out: Path, sources: Path = REPOSITORY) -> Path:
    # Up to 0.5.0, the script fails if it first finds libraries that belong to no package, such as those of a newer GCC.
    environment = [] if sources == REPOSITORY else ["env", f"LD_LIBRARY_PATH=/lib/{platform.machine()}-linux-gnu"]
    call(*environment, sources / "deploy/package", "--binary", binary, "--out", out)
    return next(out.glob("kontiki_*.deb"))

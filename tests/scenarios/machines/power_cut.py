"""Power cuts. A guest really loses its unsynced data. Namespaces lose none, so `lose_unsynced_files` empties files instead."""

from workloads import check_new_pods, wait_for_traffic

from tests.harness.machines.blank import BlankMachine, Site
from tests.harness.machines.commands import USES_GUESTS, check, program, wait_for
from tests.harness.machines.images import busybox, write_image

# Below /var/lib. BusyBox is the pause program.
UNSYNCED_FILES = (
    "containerd/*snapshotter*/snapshots/**/usr/local/bin/busybox",
    "containerd/*snapshotter*/snapshots/**/usr/local/bin/coredns",
    "cni/results/*",
    "kubelet/pki/kubelet-server-2*.pem",
)
CTR = "ctr --namespace k8s.io"
UNPACKED_DNS = "/var/lib/containerd/*snapshotter*/snapshots/*/fs/usr/local/bin/coredns"
# For an hour. With an interval of 0, the kernel may write at once.
DELAY_WRITEBACK = "vm.dirty_writeback_centisecs=360000 vm.dirty_expire_centisecs=360000 vm.dirty_background_ratio=60 vm.dirty_ratio=80"
# The kubelet starts once its images are imported.
IMPORTED = "pidof kubelet"
COMMAND_CGROUP = "/sys/fs/cgroup/command"
# Stops the programs that could sync the whole disk before the power is off.
FREEZE = f"""
groups=$(echo {COMMAND_CGROUP}; find /sys/fs/cgroup/system.slice -maxdepth 1 -name 'kontiki*' -o -name containerd.service)
for group in $groups; do echo 1 >$group/cgroup.freeze || [ ! -e $group ]; done
for group in $groups; do while grep -qs 'frozen 0' $group/cgroup.events; do sleep 0.05; done; done
"""
# Leaves a node as it is before its kubelet first starts, but with the operator's image.
REMOVE_PACKAGED_IMAGES = f"""
systemctl stop kontiki-node-repair kontiki-kubelet
pkill -KILL --parent "$(pgrep --delimiter , containerd-shim)"
while [ -n "$({CTR} tasks list --quiet)" ]; do sleep 0.5; done
{CTR} containers list --quiet | xargs -r {CTR} containers remove
{CTR} images list | awk 'NR > 1 && /io.kontiki.source|kontiki.invalid/ {{print $3}}' >digests
{CTR} images list | grep -F -f digests | cut -d' ' -f1 | xargs {CTR} images remove --sync
"""


def use_separate_layers(site: Site) -> None:
    """Gives new machines a BusyBox image that doesn't share its layer with the pause image, which then has to be unpacked."""
    write_image(site.files / "root/busybox.tar", ["docker.io/library/busybox:1"], [busybox(), program("true")])


def cut_power_when(machine: BlankMachine, command: str, condition: str) -> None:
    """Starts a command on a guest, cuts the power as soon as a shell condition holds, and boots again.

    The cut is the worst that the kernel allows: it has written no data by itself, but another program's fsync has just
    committed the file system's journal. So new files exist, and are empty unless they were synced.
    """
    machine.run(
        f"sysctl {DELAY_WRITEBACK}; rm -f unsynced synced; sync; mkdir {COMMAND_CGROUP}\n"
        f"(echo $BASHPID >{COMMAND_CGROUP}/cgroup.procs; {command}) >/run/command.log 2>&1 &\n"
        f"until {condition}; do\n"
        "  [ -e /proc/$! ] || wait $! || { cat /run/command.log; exit 1; }\n"
        "  sleep 0.05\n"
        "done\n"
        f"{FREEZE}\n"
        "echo data >unsynced; dd if=unsynced of=synced conv=fsync"
    )
    machine.switch_off()
    machine.switch_on()
    sizes = machine.run("stat --format %s unsynced synced").split()
    check(sizes == ["0", "5"], f"the power cut loses only unsynced data: {sizes}")


def cut_power_during_import(site: Site, name: str, condition: str, prepare: str = "") -> None:
    """Makes the kubelet import the packaged images as at its first start. Afterward, pods must run again by themselves."""
    machine = site[name]
    pod = site.get(f"pod on-{name}")["metadata"]["uid"]
    machine.run(REMOVE_PACKAGED_IMAGES)
    machine.fail(f"compgen -G '{UNPACKED_DNS}'")

    cut_power_when(machine, f"{prepare}\nsystemctl start kontiki-kubelet", condition)
    wait_for_traffic(site, name)
    check(site.get(f"pod on-{name}")["metadata"]["uid"] == pod, "the pod is the same object")
    wait_for("a clean check", lambda: "[cni]" not in machine.run("kontiki check"))
    site.say(f"repairs:\n{repairs(machine)}")


def repairs(machine: BlankMachine) -> str:
    """What this boot has imported, restored and removed."""
    return machine.run("journalctl --boot --unit kontiki-kubelet --unit kontiki-node-repair --output cat _COMM=kontiki")


def empty_files(machine: BlankMachine) -> None:
    """Switches the machine off, too."""
    if USES_GUESTS:
        patterns = " ".join(f"/var/lib/{pattern}" for pattern in UNSYNCED_FILES)
        # The kernel doesn't let a running program be emptied, but it can be replaced.
        machine.run(f"shopt -s globstar failglob; for file in {patterns}; do cp --attributes-only -a $file empty; mv empty $file; done; sync")
        machine.switch_off()
        return

    machine.switch_off()
    for pattern in UNSYNCED_FILES:
        paths = list((machine.disk / "lib").glob(pattern))
        check(paths, f"{pattern} exists")
        for path in paths:
            path.write_bytes(b"")


def lose_unsynced_files(site: Site) -> None:
    """The pod from before the power cut must run again, from an image of the operator that shares the damaged layer."""
    n1 = site["n1"]
    pod = site.get("pod on-n1")["metadata"]["uid"]
    empty_files(n1)
    n1.switch_on()
    wait_for_traffic(site, "n1")
    check(site.get("pod on-n1")["metadata"]["uid"] == pod, "the pod is the same object")
    check_new_pods(site, "n1")
    wait_for("a clean check", lambda: "[cni]" not in n1.run("kontiki check"))

    # An intact image is left alone.
    n1.run("systemctl restart kontiki-kubelet")
    wait_for("a clean check", lambda: n1.run("kontiki check"))
    log = n1.run("journalctl --unit kontiki-kubelet | grep -e 'was damaged' -e 'failed to verify'")
    check(log.count("was damaged") == 2 and "failed to verify" not in log, log)

"""What can happen to a shop. Each scenario starts and ends with three healthy members."""

import base64
import json
import random
import re
import shutil
import signal
import textwrap
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path

from network import ADDRESSES, OUTAGE, REPLICAS, VIRTUAL_IP, Quality
from shop import Shop, other, wait_until

from tests.harness.api import CONFIG_MAPS

MAX_MEGABYTES_PER_DAY = 20
MAX_FAILOVER_SECONDS = 2
# How long the site may take to notice that the uplink has changed.
HEALING_SECONDS = 60
# How long a write may take on a slow link.
RESUME_SECONDS = 30
# How long a replica that has booted waits for the other one.
BOOT_WAIT_SECONDS = 120
DEEP_QUEUES = {
    "1 Mbit/s with a 2 s queue": Quality(bits_per_second=1_000_000, queue_seconds=2),
    "128 kbit/s with a 1 s queue": Quality(),
}
MANUAL = Path(__file__).resolve().parents[3] / "docs/getting-started/remote-witness.md"


def repeat(action: Callable[[], object], seconds: float, pause: float) -> float:
    """Repeats an action that must succeed, and returns its longest duration."""
    end = time.monotonic() + seconds
    longest = 0.0
    while (start := time.monotonic()) < end:
        assert action(), "a request has failed"
        longest = max(longest, time.monotonic() - start)
        time.sleep(pause)
    return longest


def megabytes_per_day(shop: Shop, activity: Callable[[], object]) -> float:
    start = time.monotonic()
    billed = shop.link.billed_bytes
    activity()
    return (shop.link.billed_bytes - billed) / 1e6 * 86400 / (time.monotonic() - start)


def traffic(shop: Shop) -> None:
    """the bytes on the uplink, with the controllers running"""
    seconds = shop.options.seconds
    target = None if shop.options.awake else MAX_MEGABYTES_PER_DAY
    shop.start_controllers()
    shop.settle()

    def write_and_monitor() -> bool:
        repeat(lambda: shop.write("n1", 1000), 10, pause=0.05)
        shop.admin("n1", "top")
        findings = [finding for finding in shop.status("n2")["findings"] if finding["member"] == "w1"]
        assert shop.options.awake or not findings, findings
        return True

    shop.report("idle", megabytes_per_day(shop, lambda: time.sleep(seconds)), "MB/day", target)
    busy = megabytes_per_day(shop, lambda: repeat(write_and_monitor, seconds, pause=0))
    shop.report(f"{len(shop.acknowledged) / seconds:.0f} writes a second, status and top", busy, "MB/day", target)

    billed = shop.link.billed_bytes
    shop.settle()
    shop.report("status --check", (shop.link.billed_bytes - billed) / 1000, "kB")

    shop.power_off("n2")
    wait_until("writes resume", lambda: shop.write("n1"))
    # Leave out the controllers' takeover.
    time.sleep(20)
    shop.report("one replica down", megabytes_per_day(shop, lambda: time.sleep(60)), "MB/day")
    shop.report("slowest write with one replica down", repeat(lambda: shop.write("n1"), 10, pause=0.5), "s")
    shop.boot("n2")


def pull_plug(shop: Shop, role: str, circumstance: str = "") -> None:
    victim = shop.leader() if role == "leader" else other(shop.leader())
    start = time.monotonic()
    shop.power_off(victim)
    wait_until("writes resume", lambda: shop.write(other(victim)))
    shop.report(f"loss of the {role}{circumstance}", time.monotonic() - start, "s", MAX_FAILOVER_SECONDS)

    assert not shop.lost_writes(other(victim))
    shop.boot(victim)
    shop.settle()


def failover(shop: Shop) -> None:
    """the time until writes resume after a power cut, with the controllers running"""
    shop.start_controllers()
    for role in ("leader", "follower") * shop.options.rounds:
        # The witness misses more than the link carries in the time for a failover.
        repeat(lambda: shop.write("n1", 100 if shop.options.awake else 5000), 10, pause=0.2)
        pull_plug(shop, role)


def outage(shop: Shop) -> None:
    """the same, a minute after an uplink outage with 4 MB of writes and a new public address"""
    shop.start_controllers()
    for role, address in (("leader", "203.0.113.102"), ("follower", "203.0.113.103")):
        shop.link.quality = OUTAGE
        repeat(lambda: shop.write("n1", 40_000), shop.options.seconds, pause=shop.options.seconds / 100)
        shop.network.reconnect(address)
        shop.link.quality = Quality()
        time.sleep(HEALING_SECONDS)
        pull_plug(shop, role, " after an outage")


def bad_link(shop: Shop) -> None:
    """no state of the uplink delays a write or causes an election"""
    term = shop.metric("n1", "kontiki_raft_term")
    faults = {
        "no fault": Quality(),
        "30% loss": Quality(loss=0.3),
        "4 kbit/s": Quality(bits_per_second=4000),
        "round trips of 5 s": Quality(round_trip_seconds=5),
        "an outage": OUTAGE,
    }
    for name, quality in faults.items():
        shop.link.quality = quality
        # This wakes the witness if it can. Either verdict may be right.
        shop.try_admin("n1", "status --check")
        longest = repeat(lambda: all(shop.write(name) for name in REPLICAS), 30, pause=0.2)
        shop.report(f"slowest pair of writes with {name}", longest, "s", 0.5)

    shop.link.quality = Quality()
    wait_until("the link heals", lambda: shop.status()["tolerance"]["failures"], HEALING_SECONDS, pause=3)
    assert shop.metric("n1", "kontiki_raft_term") == term, "there was an election"


def write_every_three_seconds(shop: Shop, machine: str, circumstance: str, count: int = 30) -> None:
    """Starts writes regardless of the earlier ones. After the first success, the leader must stay."""
    terms = []

    def write() -> float | None:
        start = time.monotonic()
        if not shop.write(machine, timeout=RESUME_SECONDS):
            return None
        terms.append(shop.metric(machine, "kontiki_raft_term"))
        return time.monotonic() - start

    with ThreadPoolExecutor(count) as pool:
        writes = []
        for _ in range(count):
            writes.append(pool.submit(write))
            time.sleep(3)
    durations = [seconds for write in writes if (seconds := write.result()) is not None and seconds <= RESUME_SECONDS]
    shop.report(f"failed writes {circumstance}", count - len(durations), f"of {count}", 1)
    shop.report("the median write", sorted(durations)[len(durations) // 2], "s")
    shop.report("the slowest write", max(durations), "s")
    shop.report("later elections", max(terms) - min(terms), "", 0)


def congestion(shop: Shop) -> None:
    """the leader stays and commits if a download fills the modem's queue as the follower dies"""
    for name, quality in DEEP_QUEUES.items():
        shop.link.quality = quality
        leader = shop.leader()
        term = shop.metric(leader, "kontiki_raft_term")
        with shop.network.download():
            time.sleep(3)
            shop.power_off(other(leader))
            write_every_three_seconds(shop, leader, f"at {name}")
        assert shop.metric(leader, "kontiki_raft_term") == term, "there was an election"
        shop.boot(other(leader))
        shop.settle()


def busy_failover(shop: Shop) -> None:
    """the follower takes over and commits while a download fills the modem's queue"""
    for name, quality in DEEP_QUEUES.items():
        shop.link.quality = quality
        with shop.network.download():
            time.sleep(30)
            leader = shop.leader()
            shop.power_off(leader)
            write_every_three_seconds(shop, other(leader), f"at {name}")
        shop.boot(leader)
        shop.settle()
        assert "kontiki recover" not in Path(f"{leader}.log").read_text(), "an ordinary reboot needs no recovery"


def delay(shop: Shop) -> None:
    """with one replica down, writes resume after round trips suddenly take seconds, and after the NAT forgets them"""
    leader = shop.leader()
    shop.power_off(other(leader))

    def report_pause(circumstance: str) -> None:
        seconds = wait_until("writes resume", lambda: shop.write(leader, timeout=RESUME_SECONDS))
        shop.report(f"first write {circumstance}", seconds, "s", RESUME_SECONDS)

    for seconds in (5, 3):
        shop.link.quality = Quality()
        wait_until("writes are fast", lambda: shop.write(leader, timeout=1))
        time.sleep(5)
        shop.link.quality = Quality(round_trip_seconds=seconds)
        report_pause(f"with round trips of {seconds} s")
        write_every_three_seconds(shop, leader, "afterward", count=10)

    shop.link.quality = Quality(round_trip_seconds=2)
    shop.network.reconnect("203.0.113.102")
    report_pause("from a new public address, with round trips of 2 s")

    # Connecting, the election and the startup's own requests take about twelve round trips.
    shop.link.quality = Quality(round_trip_seconds=5)
    shop.power_off(leader)
    shop.boot(leader)
    seconds = wait_until("the survivor serves", lambda: shop.write(leader, timeout=RESUME_SECONDS), 300, pause=1)
    shop.report("first write after a reboot, with round trips of 5 s", seconds, "s", 150)
    shop.link.quality = Quality()
    shop.boot(other(leader))


def priority(shop: Shop) -> None:
    """with the manual's commands on the router, a download doesn't delay a failover"""
    commands = re.search(r"^    prioritize\(\) \{\n(?:    .*\n)+", MANUAL.read_text(), re.MULTILINE)
    assert commands, "the manual has no such commands"
    shop.link.quality = Quality(bits_per_second=1_000_000, queue_seconds=2)
    settings = f"witness={ADDRESSES['w1']} wan=mobile lan=eth0 up=900 down=900\n"
    shop.network.router.sh(settings + textwrap.dedent(commands[0]))

    with shop.network.download():
        billed = shop.link.billed_bytes
        time.sleep(30)
        assert shop.link.billed_bytes - billed > 30 * 700_000 / 8, "the download doesn't get the spare capacity"
        shop.admin("n1", "status --check")
        leader = shop.leader()
        start = time.monotonic()
        shop.power_off(leader)
        wait_until("writes resume", lambda: shop.write(other(leader)))
        shop.report("loss of the leader", time.monotonic() - start, "s", MAX_FAILOVER_SECONDS)
        shop.report("the slowest write", repeat(lambda: shop.write(other(leader)), 30, pause=1), "s", 1)
    shop.boot(leader)


def throttle(shop: Shop) -> None:
    """the plain status notices a slow link by its keepalives, and states the time of its oldest evidence"""
    assert not shop.options.awake, "this needs a sleeping witness"

    def survives() -> bool:
        return bool(shop.status()["survives"]["machineLoss"]["answer"] == "yes")

    checked = time.time()
    time.sleep(HEALING_SECONDS)
    as_of = datetime.strptime(shop.status()["sleepingWitness"]["readyAsOf"], "%Y-%m-%dT%H:%M:%S%z").timestamp()
    assert as_of < checked + 10, "the status hides the age of the speed test"

    for name, quality in {
        "16 kbit/s": Quality(bits_per_second=16_000),
        "0.9 s": Quality(round_trip_seconds=0.9),
    }.items():
        assert survives()
        shop.link.quality = quality
        shop.report(f"noticing {name}", wait_until("the status says no", lambda: not survives(), pause=2), "s", 60)
        shop.link.quality = Quality()
        shop.report("noticing the recovery", wait_until("the status says yes", survives, pause=2), "s", 60)
        time.sleep(30)


def power_cut(shop: Shop) -> None:
    """a replica whose drive has lost the last writes boots first, and waits for the other one"""
    assert not shop.options.awake, "this needs a sleeping witness"
    # Leaves the leader's next keepalive until after the power cut.
    time.sleep(5)
    lossy = shop.leader()
    process = shop.processes[lossy][0]
    process.send_signal(signal.SIGSTOP)
    shutil.copytree(lossy, "image")
    process.send_signal(signal.SIGCONT)
    assert all(shop.write(lossy) for _ in range(3))
    for machine in REPLICAS:
        shop.network.set_plugged(machine, False)
    for machine in REPLICAS:
        shop.power_off(machine)
    shutil.rmtree(lossy)
    shutil.move("image", lossy)

    shop.boot(lossy)
    repeat(lambda: not shop.write(lossy, timeout=2), BOOT_WAIT_SECONDS - 20, pause=1)
    assert "waiting to compare logs" in Path(f"{lossy}.log").read_text()
    assert "waits up to two minutes" in shop.try_admin(lossy, "status").stdout
    shop.boot(other(lossy))


def verdicts(shop: Shop) -> None:
    """the checks fail as soon as a failover would, although the last keepalive has succeeded"""

    def assert_unsafe() -> None:
        leader = shop.leader()
        check = shop.try_admin(leader, "status --check")
        assert "tolerates no further failure" in check.stderr, f"{shop.link.quality}: {check.stdout}{check.stderr}"
        refusal = shop.try_admin(leader, f"ok-to-stop {leader}").stderr
        assert f"not safe to stop {leader} (quorum" in refusal, f"{shop.link.quality}: {refusal}"
        assert shop.status(leader)["survives"]["machineLoss"]["answer"] == "no"

    for quality in (OUTAGE, Quality(mtu=600)):
        shop.link.quality = quality
        assert_unsafe()
        # The status always asks a witness without the sleep option for its report, and waits 2.5 s plus the slack.
        limit = 5 if shop.options.awake else 2
        shop.report("status with a broken uplink", wait_until("the status answers", shop.status), "s", limit)
        shop.link.quality = Quality()
        shop.settle()

    # Keepalives still pass on these links.
    for quality in (Quality(bits_per_second=32_000), Quality(round_trip_seconds=1.5)):
        shop.link.quality = quality
        assert_unsafe()
        time.sleep(5)
        assert shop.status()["survives"]["machineLoss"]["answer"] == "no", "a keepalive has refuted the speed test"
        shop.link.quality = Quality()
        shop.settle()

    follower = other(shop.leader())
    shop.network.set_routed(follower, False)
    assert_unsafe()
    shop.network.set_routed(follower, True)
    shop.settle()
    # The checks' own traffic must not make a sound link look unstable.
    for _ in range(8):
        shop.admin("n1", "ok-to-stop n2")

    shop.link.quality = OUTAGE
    alarm = wait_until("a finding", lambda: 'member="w1",part="raft"' in shop.request("n1", "/metrics")[1], pause=1)
    shop.report("finding without a check", alarm, "s", HEALING_SECONDS)
    shop.link.quality = Quality()


def split(shop: Shop) -> None:
    """the virtual IP follows the quorum when the replicas reach only the witness"""
    owners = shop.network.virtual_ip_owners

    def is_served_by_leader() -> bool:
        holders = owners()
        is_leader = len(holders) == 1 and shop.metric(holders[0], "kontiki_raft_is_leader") == 1
        return is_leader and shop.write(VIRTUAL_IP, timeout=1)

    for role in ("leader", "follower"):
        (owner,) = owners()
        leader = owner if role == "leader" else other(owner)
        if shop.leader() != leader:
            shop.admin(leader, f"leader transfer {leader}")
            shop.settle()

        shop.network.set_split(True)
        seconds = wait_until("the standby takes over", lambda: len(owners()) == 2)
        seconds += wait_until("only the leader has the virtual IP", is_served_by_leader, 30, pause=0.3)
        shop.report(f"split while the {role} owns the virtual IP", seconds, "s", 10)
        repeat(is_served_by_leader, 15, pause=1)
        shop.network.set_split(False)
        shop.settle()


def swap(shop: Shop) -> None:
    """the witness hands a returning replica the writes that it has missed, through an MTU black hole"""
    shop.link.quality = Quality(mtu=1400)
    shop.power_off("n2")
    wait_until("writes resume", lambda: shop.write("n1"))
    assert all(shop.write("n1", 5000) for _ in range(20))
    shop.power_off("n1")
    shop.network.reconnect("203.0.113.102")

    shop.boot("n2")
    seconds = wait_until("writes resume", lambda: shop.write("n2"), BOOT_WAIT_SECONDS + HEALING_SECONDS)
    shop.report("first write after missing 100 kB", seconds, "s")
    assert not shop.lost_writes("n2")
    shop.boot("n1")


def large_writes(shop: Shop) -> None:
    """the witness skips large writes that both replicas have, and receives one that a replica lacks at 64 kbit/s"""
    # More than the leader's log keeps.
    assert all(shop.write("n1", 900_000) for _ in range(40))
    wait_until("the leader purges its log", lambda: shop.metric(shop.leader(), "kontiki_raft_purged_index") > 0)
    pull_plug(shop, "follower", " after 36 MB of writes")

    leader = shop.leader()
    shop.power_off(other(leader))
    wait_until("writes resume", lambda: shop.write(leader))
    term = shop.metric(leader, "kontiki_raft_term")
    shop.link.quality = Quality(bits_per_second=64_000)
    billed = shop.link.billed_bytes
    # The request times out long before the write is committed.
    data = base64.b64encode(random.Random(0).randbytes(1_040_000)).decode()
    shop.request(leader, CONFIG_MAPS, {"metadata": {"name": "large"}, "binaryData": {"v": data}}, timeout=1)
    seconds = wait_until("it is committed", lambda: shop.request(leader, f"{CONFIG_MAPS}/large")[0] == 200, 600, 5)
    shop.report("the largest ConfigMap at 64 kbit/s", seconds, "s", 400)
    shop.report("its traffic", (shop.link.billed_bytes - billed) / 1e6, "MB")
    assert shop.metric(leader, "kontiki_raft_term") == term, "there was an election"
    shop.link.quality = Quality()
    shop.boot(other(leader))


def recovery(shop: Shop) -> None:
    """one replica and no uplink: recover, the return of both other members, and their replacement"""
    start = time.time()
    repeat(lambda: shop.write("n1"), 2, pause=0.5)
    kept = set(shop.acknowledged)
    shop.power_off("n1")
    wait_until("writes resume", lambda: shop.write("n2"))
    lost_write_time = time.time()
    shop.power_off("n2")
    shop.link.quality = OUTAGE

    shop.boot("n1")
    wait_until("n1 answers", lambda: shop.request("n1", "/livez")[0] == 200)
    for query in ("resourceVersion=0", "resourceVersion=0&watch=true"):
        code, text = shop.request("n1", f"{CONFIG_MAPS}?{query}", timeout=60)
        assert code == 503, f"a replica that booted without a quorum answered {code}: {text}"
    shop.power_off("n1")
    shop.network.set_plugged("n1", True)

    plan = json.loads(shop.run("n1", "recover --data-dir n1 --dry-run -o json").stdout)
    complete_until = datetime.strptime(plan["completeUntil"], "%Y-%m-%dT%H:%M:%S%z").timestamp()
    assert start - 60 < complete_until < lost_write_time, plan
    assert plan["completeUntil"] in shop.run("n1", "recover --data-dir n1").stdout
    shop.boot("n1")
    wait_until("n1 serves", lambda: shop.request(VIRTUAL_IP, CONFIG_MAPS, timeout=1)[0] == 200)
    assert shop.lost_writes("n1") == shop.acknowledged - kept
    shop.acknowledged = kept

    def has_n2_stopped() -> bool:
        assert not shop.write("n2", timeout=1), "the old cluster has accepted a write"
        assert shop.write(VIRTUAL_IP)
        return shop.processes["n2"][0].poll() is not None

    # Together, n2 and the witness are a quorum of the old cluster.
    shop.link.quality = Quality()
    shop.boot("n2")
    shop.report("the old replica stops after", wait_until("n2 stops", has_n2_stopped), "s")
    leftover = megabytes_per_day(shop, lambda: repeat(lambda: shop.write(VIRTUAL_IP), 30, pause=1))
    shop.report("traffic with the old witness", leftover, "MB/day")

    shop.power_off("n2")
    shop.power_off("w1")
    shop.complete("n1")


SCENARIOS: dict[str, Callable[[Shop], None]] = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        traffic,
        failover,
        outage,
        bad_link,
        congestion,
        busy_failover,
        delay,
        priority,
        throttle,
        power_cut,
        verdicts,
        split,
        swap,
        large_writes,
        recovery,
    )
}

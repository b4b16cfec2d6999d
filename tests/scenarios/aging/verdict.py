#!/usr/bin/env python3
"""Checks the figures of a run against the targets in tests/scenarios/aging/README.md. Exits with 1 if one is missed."""

import argparse
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
sys.dont_write_bytecode = True

from clock import HOUR
from figures import KIB, MIB, MemberFigures, Period, load

# The part of the memory limit that a release build sets aside for its code.
CODE_BYTES = 16 * MIB
MAX_FAILED_SHARE = 0.01
MAX_CPU_RATIO = 1.25


@dataclass
class Noise:
    """How far the peak of a level may rise from the third quarter to the fourth."""

    absolute: float
    share: float = 0


NOISE = {
    "heap": Noise(MIB),
    # The first request with some verb and resource adds dozens of histogram series, but hardly a new label value.
    "series": Noise(10, 0.05),
    "labels": Noise(5),
    "files": Noise(8),
    # Each of the state's four column families collects 16 files before a compaction.
    "ssts": Noise(64),
    "database": Noise(8 * MIB),
    "other_disk": Noise(64 * KIB, 0.05),
    "backup": Noise(64 * KIB, 0.10),
    "snapshot": Noise(8 * KIB, 0.02),
}
# These levels rise and fall with each backup or compaction. A quarter of a short run may miss the top of that cycle.
CYCLIC_LEVELS = {"heap", "files", "database", "other_disk", "backup"}
SHORT_RUN_NOISE_FACTOR = 3


@dataclass
class Check:
    passed: bool
    text: str


def exceeds_memory_limit(member: MemberFigures) -> bool:
    return member.peaks["memory"] + CODE_BYTES > member.memory_limit


def check_requests(periods: list[Period]) -> Iterator[Check]:
    seen = sum(period.traffic.rejected for period in periods)
    reported = sum(member.totals.get("rejected", 0) for period in periods for member in period.members.values())
    text = f"{max(seen, reported):.0f} requests were rejected for memory or space in the completed periods"
    yield Check(seen + reported == 0, text)

    requests = sum(period.traffic.requests for period in periods)
    failed = sum(period.traffic.failed for period in periods)
    yield Check(failed < MAX_FAILED_SHARE * requests, f"{failed:,} of {requests:,} requests failed")


def check_memory(name: str, run: list[MemberFigures]) -> Check:
    worst = max(run, key=lambda figures: figures.peaks["memory"])
    usage = f"{worst.peaks['memory'] / MIB:.1f} MiB and {CODE_BYTES // MIB} MiB of code"
    return Check(not exceeds_memory_limit(worst), f"{name} memory: {usage}, of {worst.memory_limit / MIB:.1f} MiB")


def check_growth(name: str, run: list[MemberFigures], is_short: bool) -> Iterator[Check]:
    quarter = len(run) // 4
    for level, noise in NOISE.items():
        peaks = [figures.peaks.get(level, 0) for figures in run]
        if not any(peaks):
            continue
        third = max(peaks[-2 * quarter:-quarter])
        if is_short and level == "heap":
            # A quarter may be a single sample, taken just after the caches have dropped their unused entries.
            third = max(peaks[1:-quarter])
        fourth = max(peaks[-quarter:])
        allowed = noise.absolute + noise.share * third
        if is_short and level in CYCLIC_LEVELS:
            allowed *= SHORT_RUN_NOISE_FACTOR
        text = f"{name} {level}: {third:,.0f}, then {fourth:,.0f} ({fourth - third:+,.0f}; allowed {allowed:+,.0f})"
        yield Check(0 < fourth <= third + allowed, text)


def check_cpu(periods: list[Period]) -> Check:
    """Compares the sum over all members, because the leader's work may move from one to another."""
    quarter = len(periods) // 4
    seconds = [sum(member.totals["cpu"] for member in period.members.values()) for period in periods]
    third = median(seconds[-2 * quarter:-quarter])
    fourth = median(seconds[-quarter:])
    return Check(fourth <= MAX_CPU_RATIO * third, f"median CPU time per period: {third:.1f} s, then {fourth:.1f} s")


def print_summary(periods: list[Period]) -> None:
    hours = sum(period.seconds for period in periods) / HOUR
    real_minutes = sum(period.real_seconds for period in periods) / 60
    latency = max(period.traffic.peak_latency for period in periods)
    print(f"\n{hours:.1f} hours in {real_minutes:.1f} real minutes; peak latency {latency * 1000:.0f} ms")
    for name, last in periods[-1].members.items():
        totals = {key: sum(period.members[name].totals.get(key, 0) for period in periods) for key in last.totals}
        megabytes_per_day = totals["written"] / 1e6 / hours * 24
        print(f"{name}: {totals['cpu'] / hours:.1f} s of CPU time per hour, {megabytes_per_day:.0f} MB written per day")
        if "heap" not in last.peaks:
            print(f"{name} doesn't report its allocated heap, so the heap is NOT checked")


def judge(periods: list[Period], ignore_cpu: bool, is_complete: bool = True, is_short: bool = False) -> bool:
    """Prints the verdict, and returns whether all targets are met. Only a complete run shows what levels off."""
    has_quarters = is_complete and len(periods) >= 4
    checks = [Check(has_quarters, f"the run ended after {len(periods)} periods")]
    if periods:
        print_summary(periods)
        checks += check_requests(periods)
        for name in periods[0].members:
            run = [period.members[name] for period in periods]
            checks.append(check_memory(name, run))
            if has_quarters:
                checks += check_growth(name, run, is_short)
    if has_quarters and not ignore_cpu:
        checks.append(check_cpu(periods))

    for check in checks:
        print("ok    " if check.passed else "FAILED", check.text)
    return all(check.passed for check in checks)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("figures", type=Path, help="the file that `run --figures` has written")
    parser.add_argument("--ignore-cpu", action="store_true", help="don't check the CPU time")
    options = parser.parse_args()
    sys.exit(0 if judge(load(options.figures), options.ignore_cpu) else 1)

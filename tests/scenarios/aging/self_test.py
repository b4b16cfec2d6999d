#!/usr/bin/env python3
"""Checks that timers follow the fast clock, and that the verdict notices each missed target."""

import asyncio
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
sys.dont_write_bytecode = True

from api_client import Traffic
from clock import HOUR, FastClock
from figures import MIB, MemberFigures, Period
from verdict import judge

from tests.harness.waiting import wait_for

LEVELS: dict[str, float] = {
    "memory": 50 * MIB, "heap": 2 * MIB, "series": 3000, "labels": 500, "files": 70, "database": 20 * MIB,
    "other_disk": MIB, "backup": MIB, "snapshot": MIB, "ssts": 120,
}


def steady_run() -> list[Period]:
    members = (MemberFigures(96_000_000, dict(LEVELS), {"cpu": 10, "written": 0}) for _ in range(4))
    return [Period(HOUR, 1, Traffic(requests=100), {"r1": member}) for member in members]


class Tests(unittest.TestCase):
    def test_c_files_compile_without_warnings(self) -> None:
        for source in Path(__file__).parent.glob("*.c"):
            command = ["cc", "-std=gnu23", "-O2", "-Wall", "-Wextra", "-Werror", "-S", "-o-", str(source)]
            subprocess.run(command, stdout=subprocess.DEVNULL, check=True)

    def test_every_kind_of_wait_follows_the_fast_clock(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        source = Path(__file__).with_name("waits.c")
        subprocess.run(["cc", "-std=gnu23", "-pthread", "-o", directory / "waits", source], check=True)
        loop = FastClock(directory, timer_slack_ms=15)
        self.addCleanup(loop.close)
        process = self.enterContext(subprocess.Popen(
            [directory / "waits", str(HOUR)], env=loop.environment(), stdout=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)

        def has_exited() -> bool:
            loop.run_until_complete(asyncio.sleep(10))
            return process.poll() is not None

        wait_for("all waits to follow the fast clock", has_exited, pause=0)
        waits = [int(line.split()[1]) for line in process.communicate()[0].splitlines()]
        self.assertEqual([seconds >= HOUR for seconds in waits], [True] * 5, waits)

    def test_steady_run_passes_only_if_it_is_complete(self) -> None:
        self.assertTrue(judge(steady_run(), ignore_cpu=False))
        self.assertFalse(judge(steady_run(), ignore_cpu=False, is_complete=False))

    def test_growth_of_any_level_fails(self) -> None:
        for level in LEVELS:
            run = steady_run()
            run[-1].members["r1"].peaks[level] *= 1.6
            self.assertFalse(judge(run, ignore_cpu=True), level)

    def test_short_run_tells_refilled_caches_from_a_leak(self) -> None:
        for megabytes, passes in [([24, 24, 20, 24], True), ([24, 28, 32, 36], False), ([24, 24, 24, 28], False)]:
            run = steady_run()[:4]
            for period, heap in zip(run, megabytes, strict=True):
                period.members["r1"].peaks["heap"] = heap * MIB
            self.assertEqual(judge(run, ignore_cpu=True, is_short=True), passes, megabytes)

    def test_rejected_requests_and_rising_cpu_time_fail(self) -> None:
        for counter in ("rejected", "cpu"):
            run = steady_run()
            run[-1].members["r1"].totals[counter] = 15
            self.assertFalse(judge(run, ignore_cpu=False), counter)


if __name__ == "__main__":
    unittest.main(buffer=True)

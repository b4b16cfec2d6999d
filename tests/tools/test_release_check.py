"""Tests tests/release-check and the runner of tests/nightly in a scratch repository with mock jobs, and tests/tools/slowdown."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
PLAN = re.compile(r"^PLAN=\((.*?)\)", re.MULTILINE | re.DOTALL)
MOCK_JOBS = """
job_seeds() { echo "$SEED" >>nightly/seeds; eval "${SEEDS_JOB:-}"; }
cargo-deny() { [ "$2" != "${DENY_FAILS:-}" ]; }
"""
COMMIT = "git add . && git -c user.name=test -c user.email=test@kontiki.invalid commit -q --allow-empty -m test"
BUILD = 'printf "#!/bin/sh\necho kontiki commit $(git rev-parse HEAD)\n" | tee bin/kontiki{,-chaos} && chmod +x bin/*'
CHECK = "tests/release-check bin"


class Scratch(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def expect(self, script, status, pattern="^"):
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.work), "KONTIKI_CACHE": str(self.work / "nightly")}
        command = ["bash", "-c", script]
        result = subprocess.run(command, cwd=self.work, env=environment, capture_output=True, text=True, timeout=120, check=False)
        self.assertEqual(result.returncode, status, result)
        self.assertRegex(result.stdout + result.stderr, pattern)


class ReleaseCheck(Scratch):
    def setUp(self):
        super().setUp()
        self.expect("git init -q && mkdir -p bin deploy/build tests/harness && touch Cargo.toml deploy/env.sh", 0)
        (self.work / ".gitignore").write_text("/bin\n/nightly\n")
        edits = {
            "deploy/build/lib.sh": lambda text: text,
            "tests/harness/lib.sh": lambda text: text + 'prepare() { [ -z "${NO_TOOLS:-}" ] || die "no tools"; }\n',
            "tests/nightly": lambda text: text.replace('\n  "job_$2"', MOCK_JOBS + '"job_$2"'),
            "tests/release-check": lambda text: PLAN.sub("PLAN=(seeds:3 advisories:100)", text),
        }
        for name, edit in edits.items():
            path = shutil.copy(TESTS.parent / name, self.work / name)
            path.write_text(edit(path.read_text()))
        self.expect(f"{COMMIT} && {BUILD}", 0)

    def test_resuming_repeats_only_what_has_not_passed(self):
        self.expect(f"SEEDS_JOB=false DENY_FAILS=check {CHECK}", 1, r"seeds .*FAILED.*\n +advisories .*FAILED")
        self.expect(f"NO_TOOLS=1 {CHECK} seeds", 1, r"(?s)not run: .*no tools.*seeds [^\n]*FAILED")
        self.expect(f"{CHECK} seeds", 1, "passed, but failed earlier")
        self.expect(CHECK, 0, "2 of 2 jobs passed")
        first, second = (self.work / "nightly/seeds").read_text().split()
        self.assertEqual(first, second)

    def test_job_that_cannot_run_or_finish_does_not_pass(self):
        self.expect(f"SEEDS_JOB='sleep 600' TIME_LIMIT=1 {CHECK}", 3, "0 of 2 jobs passed")
        self.expect(f"SEEDS_JOB=job_slowdown {CHECK} seeds", 3, "seeds .*not run: set BASELINE")
        self.expect(f"DENY_FAILS=fetch {CHECK}", 3, r"passed\n +advisories .*not run: the advisory database")

    def test_results_belong_to_one_commit_and_its_binaries(self):
        self.expect(f"SEEDS_JOB='touch new' {CHECK}", 1, "its result doesn't count")
        self.expect(CHECK, 1, "uncommitted changes")
        self.expect(f"{COMMIT} && {CHECK}", 1, "is not built from commit")
        self.expect(f"{BUILD} && {CHECK}", 0)
        self.expect("echo >>bin/kontiki && tests/release-check --status bin", 3, "0 of 2 jobs passed")

    def test_baseline_replaces_only_the_build_of_its_own_release(self):
        script = '. tests/harness/lib.sh; in_release() { echo "builds $4"; }; BASELINE=bin/kontiki; release_binary $(git rev-parse --short HEAD)'
        self.expect(f"{script} dev", 0, r"^\S+/bin/kontiki\n$")
        self.expect(f"{COMMIT}; {script} release", 0, r"/kontiki-release\nbuilds release")
        self.expect(". tests/harness/lib.sh; in_release() { false; }; old=$(release_binary HEAD dev)", 1)

    def test_skipped_long_test_does_not_pass(self):
        job = "build() { :; }; run_operator_tests() { :; }; run_tests() { echo no tool >>$KONTIKI_SKIPPED; }; job_long-tests"
        self.expect(f"SEEDS_JOB='{job}' {CHECK} seeds", 3, "not run: no tool")


class Slowdown(Scratch):
    def command(self, *ratios, cluster="| cores, all servers | 0.200 | 0.300 | 1.50 |"):
        header = "| work | Kontiki | baseline | ratio | spread |\n|---|--:|--:|--:|--:|\n| get | 1.5 | 3.0 | 2 | 4 % |\n"
        for number, ratio in enumerate(ratios):
            (self.work / str(number)).write_text(f"{header}| list pods, table | 2,000 | 1,000 | {ratio} | 4 % |\n\n{cluster}\n")
        return f"'{TESTS}/tools/slowdown' {' '.join(map(str, range(len(ratios))))}"

    def test_median_of_any_row_decides(self):
        self.expect(self.command("0.953", "0.500", "1.01"), 0, r"\+4.9 %")
        self.expect(self.command("0.952", "0.952", "2.00"), 1, "slower than the baseline: list pods, table")

    def test_cluster_counts_like_an_operation(self):
        self.expect(self.command("1", cluster="| cores, all servers | 0.330 | 0.300 | 0.909 |"), 1, "baseline: simulated cluster")

    def test_missing_measurement_fails(self):
        self.expect(self.command("1", cluster=""), 1, "no measurement of the simulated cluster")
        self.expect(self.command("0"), 1, "without a measurement")
        self.expect(self.command() + "/dev/null", 1, "compares no operations")


if __name__ == "__main__":
    unittest.main()

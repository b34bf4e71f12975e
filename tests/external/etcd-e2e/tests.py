"""Runs etcd's tests, each in namespaces of its own, and judges them by expected.txt. Started by run.sh, which says how."""

import argparse
import collections
import concurrent.futures
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).parent
SUITES = ["e2e", "common"]
PROGRAMS = ["etcd", "etcdctl", "etcdutl"]
# The longest test takes a minute on an idle machine.
LIMIT_SECONDS = 300
# Some of those that may fail wait for ever for a line in a log.
LIMIT_SECONDS_EXPECTED = 90
RESULT = re.compile(r"^ *--- (PASS|FAIL|SKIP): (\S+) \(", re.MULTILINE)
# Ports and sockets are the same in all tests. One of them wants to know by which address the internet would see it.
INSIDE = 'ip link set lo up && ip address add 192.0.2.1/32 dev lo && ip route add 8.8.8.8 dev lo src 192.0.2.1 && "$@"'

Outcome = collections.namedtuple("Outcome", "name seconds is_skipped failed unexpected output")


def expectations():
    """What may fail: `suite/Test` or `suite/Test/case`, and its reason."""
    lines = (HERE / "expected.txt").read_text().splitlines()
    return dict(re.split(r"\s+", line, maxsplit=1) for line in lines if line and not line.startswith("#"))


def within(case, test):
    """Whether a case is the test or one of its cases."""
    return f"{case}/".startswith(f"{test}/")


class Runner:
    """What all tests have in common."""

    def __init__(self, options, scratch):
        self.tests, self.keep, self.scratch = options.tests, options.keep, pathlib.Path(scratch)
        self.expected = {} if options.etcd else expectations()
        (self.scratch / "bin").mkdir()
        for name in PROGRAMS:
            source = pathlib.Path(os.environ["KELSON_PEERS"]) / name if options.etcd else os.environ["KELSON"]
            # A copy, so that a build meanwhile does not change what is tested.
            shutil.copy(source, self.scratch / "bin" / name)

    def names(self, suite):
        listed = subprocess.check_output([self.tests / f"{suite}.test", "-test.list=^Test"], text=True, cwd=self.tests / "module" / suite)
        return [f"{suite}/{name}" for name in listed.split()]

    def run(self, name):
        """Runs one test, prints a line about it, and says what came of it."""
        suite, test = name.split("/")
        directory = pathlib.Path(tempfile.mkdtemp(dir=self.scratch))
        # The tests look for certificates beside their folder and for a sample configuration above that, and put sockets where they run.
        place = directory / "tests" / suite
        place.mkdir(parents=True)
        (directory / "tmp").mkdir()
        (directory / "tests" / "fixtures").symlink_to(self.tests / "module" / "fixtures")
        (directory / "etcd.conf.yml.sample").symlink_to(self.tests / "etcd.conf.yml.sample")
        is_expected = any(within(listed, name) for listed in self.expected)
        limit = LIMIT_SECONDS_EXPECTED if is_expected else LIMIT_SECONDS
        # Whatever the test started ends with the first process of its namespace, and that with this program.
        namespaces = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        if os.geteuid() != 0:
            namespaces.append("--map-root-user")
        flags = [f"-test.run=^{test}$", "-test.v", f"-test.timeout={limit}s", f"-bin-dir={self.scratch}/bin"]
        command = [*namespaces, "sh", "-c", INSIDE, "sh", self.tests / f"{suite}.test", *flags]
        began = time.monotonic()
        with open(directory / "output", "w+b") as log:
            environment = os.environ | {"TMPDIR": f"{directory}/tmp"}
            with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=place, env=environment) as process:
                try:
                    # The exit code says no more than the output, but for what some tests leave to the next one to wait for.
                    process.wait(limit + 30)
                except subprocess.TimeoutExpired:
                    process.kill()
            log.seek(0)
            output = log.read().decode(errors="replace")
        if self.keep:
            # Appends, so that a second attempt does not erase the failure of the first.
            with open(self.keep / f"{suite}.{test}.log", "a") as kept:
                kept.write(output)
        shutil.rmtree(directory, ignore_errors=True)

        results = {f"{suite}/{case}": result for result, case in RESULT.findall(output)}
        # A panic or the time limit ends a test without a result.
        results.setdefault(name, "FAIL")
        bad = [case for case, result in results.items() if result == "FAIL"]
        # Of a test with cases only the cases that failed are named.
        failed = [case for case in bad if not any(other.startswith(f"{case}/") for other in bad)]
        unexpected = [case for case in failed if not any(within(case, listed) for listed in self.expected)]
        outcome = Outcome(name, time.monotonic() - began, results[name] == "SKIP", failed, unexpected, output)
        word = "skip" if outcome.is_skipped else "FAIL" if unexpected else "differs" if failed else "ok"
        print(f"{word:8}{name} ({outcome.seconds:.0f} s)", *unexpected, flush=True)
        return outcome


def judge(runner, chosen, jobs):
    """Runs the tests and prints what came of them; the exit code."""
    began = time.monotonic()
    names = [name for suite in SUITES for name in runner.names(suite)]
    if chosen:
        names = [name for name in names if name.startswith(chosen) or name.split("/")[1].startswith(chosen)]
    with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
        outcomes = {outcome.name: outcome for outcome in pool.map(runner.run, names)}
    # Many tests wait for seconds or less, which a busy machine does not always keep: what fails alone as well has failed.
    late = []
    for name in [name for name, outcome in outcomes.items() if outcome.unexpected]:
        print("once more, alone: ", end="")
        outcomes[name] = runner.run(name)
        late += [name] * (not outcomes[name].unexpected)

    for outcome in outcomes.values():
        if outcome.unexpected:
            print(f"\n== {outcome.name}", *outcome.output.splitlines()[-40:], sep="\n")
    print(f"\n{'':8}{'tests':>8}{'passed':>8}{'differ':>8}{'failed':>8}{'skipped':>8}")
    for suite in SUITES:
        of = [outcome for outcome in outcomes.values() if outcome.name.startswith(f"{suite}/")]
        skipped, failed = sum(outcome.is_skipped for outcome in of), sum(bool(outcome.unexpected) for outcome in of)
        differ = sum(bool(outcome.failed) for outcome in of) - failed
        print(f"{suite:8}{len(of):8}{len(of) - skipped - failed - differ:8}{differ:8}{failed:8}{skipped:8}")
    told = [case for outcome in outcomes.values() for case in outcome.failed]
    for listed, reason in runner.expected.items():
        if any(within(case, listed) for case in told):
            print(f"differs: {listed}: {reason}")
        elif any(within(listed, name) for name in outcomes):
            print(f"passed this time: {listed}: {reason}")
    for name in late:
        print(f"passed only when it ran alone: {name}")
    print(f"{(time.monotonic() - began) / 60:.0f} minutes")
    return int(any(outcome.unexpected for outcome in outcomes.values()))


def main():
    parser = argparse.ArgumentParser(prog="run.sh")
    parser.add_argument("tests", type=pathlib.Path)
    parser.add_argument("chosen", nargs="*")
    parser.add_argument("--etcd", action="store_true")
    parser.add_argument("--jobs", type=int, default=(os.cpu_count() or 1) + 1)
    parser.add_argument("--keep", type=pathlib.Path)
    options = parser.parse_intermixed_args()
    if options.keep:
        options.keep.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="e2e-") as scratch:
        return judge(Runner(options, scratch), tuple(options.chosen), options.jobs)


if __name__ == "__main__":
    sys.exit(main())

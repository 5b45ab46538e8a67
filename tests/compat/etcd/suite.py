#!/usr/bin/env python3
"""Runs one of etcd's own test suites, unmodified, against `hearthd etcd`. Needs Go and root.

Each test has its own network and PID namespaces. Exactly the tests that differences.txt lists must fail.
"""

import argparse
import collections
import concurrent.futures
import fnmatch
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
MODULE = "go.etcd.io/etcd/tests/v3"
ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", 'ip link set lo up && "$@"', "-"]


def go(*arguments):
    return subprocess.check_output(["go", *arguments], cwd=HERE, text=True).strip()


def differences(suite):
    """The patterns of the tests that fail, and of those that are not run."""
    patterns = {"fails": [], "excluded": []}
    for line in (HERE / "differences.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            kind, of, pattern = line.split()
            if of == suite:
                patterns[kind].append(pattern)
    return patterns["fails"], patterns["excluded"]


def matches(name, patterns):
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def prepare(root, suite, hearthd):
    """Lays out what the tests expect of etcd's repository, and returns the test program."""
    programs = root / "bin"
    go("build", "-o", f"{programs}/", "go.etcd.io/etcd/etcdctl/v3", "go.etcd.io/etcd/etcdutl/v3")
    go("test", "-c", "-vet=off", "-tags=e2e", "-o", f"{programs}/", f"{MODULE}/{suite}")
    (programs / "etcd").symlink_to(hearthd.resolve())
    # Nothing that is built above imports the root module, so it has to be downloaded.
    modules = [MODULE, "go.etcd.io/etcd/v3"]
    go("mod", "download", *modules)
    tests, etcd = map(Path, go("list", "-m", "-f", "{{.Dir}}", *modules).splitlines())
    shutil.copytree(tests / "fixtures", root / "tests/fixtures")
    shutil.copy(etcd / "etcd.conf.yml.sample", root)
    return programs / f"{suite}.test"


def run(root, program, name):
    with tempfile.TemporaryDirectory(dir=root / "tests", prefix="") as directory:
        command = [*ISOLATED, "env", f"TMPDIR={directory}", program, "-test.v", "-test.timeout=6m", f"-test.run=^{name}$"]
        done = subprocess.run(
            command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", check=False
        )
    # Not the exit code: a test that runs alone may end before its goroutines, which the suite reports as a leak.
    for word, outcome in [("PASS", "passed"), ("SKIP", "skipped")]:
        if f"--- {word}: {name} " in done.stdout:
            return outcome, done.stdout
    return "failed", done.stdout


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=["common", "e2e"])
    parser.add_argument("hearthd", type=Path)
    parser.add_argument("--run", default="", help="only the tests that match this regular expression")
    parser.add_argument("--jobs", type=int, default=2, help="tests at once")
    options = parser.parse_args()
    fails, excluded = differences(options.suite)
    counts, unexpected = collections.Counter(), []
    with tempfile.TemporaryDirectory(prefix="") as directory, concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        root = Path(directory)
        program = prepare(root, options.suite, options.hearthd)
        listed = subprocess.check_output([*ISOLATED, program, "-test.list=^Test"], text=True)
        selected = [name for name in re.findall(r"(?m)^Test\w+$", listed) if re.search(options.run, name)]
        names = [name for name in selected if not matches(name, excluded)]
        counts["excluded"] = len(selected) - len(names)
        for name, (outcome, output) in zip(names, pool.map(lambda name: run(root, program, name), names), strict=True):
            counts[outcome] += 1
            print(outcome, name, flush=True)
            if (outcome == "failed") != matches(name, fails):
                unexpected.append(name)
                print(output, file=sys.stderr, flush=True)
    print(", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items())))
    if unexpected or not names:
        sys.exit(f"no test ran, or these differ from differences.txt: {' '.join(unexpected)}")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Measures the figures of README.md and docs/benchmarks.md. `make benchmarks` builds the programs and calls this script.

Each part replaces results/PART.json, which also records the versions, the machine and the commands. A part that fails
keeps its earlier results. render.py then rewrites the tables and plots.

Use an idle machine. The parts require root (for CPU limits), strace, openssl, Go, FUSE and loop devices.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
OLDEST_ETCD = (3, 7, 5)
# The members must not inherit the settings of a real cluster.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("KVD", "KVCTL", "ETCD"))}

KVD_ONLY = "{compare} --json {json} --kvd {programs}/kvd"
BOTH = KVD_ONLY + " --etcd {etcd}"
SURGE = "--members 3 --workloads surge --rounds 1 --seconds 9"
GO_KVD = "go -C benches/fleet run . -server {programs}/kvd"
GO_ETCD = "go -C benches/fleet run . -server {etcd}"
MIRROR = "benches/mirror.py {programs} {etcd}"
# The code was tuned with the sweep's default sizes and seed, so the figures use others.
SWEEP = "go -C benches/sweep run . -n 80000 -value 300 -seed 7"
CROWDS = "crowd:p2 crowd:e2 crowd:gp3 crowd-250:e2 crowd-250:gp3"


def nodes(count: int) -> str:
    return (f"--members 3 --workloads nodes --nodes {count} --pods {20 * count} --other-keys {200 * count} "
            "--seconds 20 --compact-every 20")


# A command either writes a report to {json}, or prints each run as a line of JSON.
PARTS = {
    "peak": [f"{BOTH} --members 3 --workloads peak --seconds 5"],
    "peak-tls": [f"{BOTH} --members 3 --workloads peak --seconds 5 --tls --auth simple"],
    "one-client": [f"{BOTH} --members 3 --workloads put,control-plane --clients 1 --seconds 5"],
    "zones": [f"{BOTH} --members 3 --workloads distance --cloud=zones --seconds 3"],
    "regions": [f"{BOTH} --members 3 --workloads distance --cloud=regions --seconds 3"],
    "failover": [f"{BOTH} --members 3 --workloads failover"],
    "surge": [f"{BOTH} {SURGE} --surge-requests put --surge-cpu-percent 10 --surge-factors 0.5,1.5,3"],
    "surge-get": [f"{BOTH} {SURGE} --surge-requests get --surge-cpu-percent 5 --surge-factors 2,3"],
    "go-500": [f"{GO_KVD} -clients 500 -per-core 5000 -pause 10s -key {key}" for key in ("rsa", "ec")],
    "go-3000": [f"{GO_KVD} -clients 3000 -pause 10s"],
    "go-per-core": [f"{GO_ETCD} -search -per-core 5000 -login none",
                    *(f"{GO_KVD} -search -per-core 14000 -login {login}" for login in ("none", "certificate", "password"))],
    "sweep": [f"{SWEEP} -server {server}" for server in ("{etcd}", "{programs}/kvd")],
    "volumes": [f"benches/volumes/run.py {{etcd}} {CROWDS}", f"benches/volumes/run.py {{programs}}/kvd {CROWDS} large:gp3"],
    # The parts that write gigabytes come last, because the disk stays slow for a while.
    "mirror": [f"{MIRROR} {options}" for options in ("--members 3", "--members 3 --slow-syncs", "--mib 1024")],
    "nodes-500": [f"{BOTH} {nodes(500)} --rounds 1"],
    "nodes-1000": [f"{BOTH} {nodes(1000)}"],
    "nodes-2500": [f"{BOTH} {nodes(2500)} --rounds 1"],
    "nodes-5000": [f"{KVD_ONLY} {nodes(5000)} --rounds 1"],
    "scale": [f"{BOTH} --members 1 --workloads scale --value-bytes 8000 --keys 133000 --no-join"],
}


def read_version(program: Path) -> str:
    return "; ".join(subprocess.check_output([program, "--version"], text=True).splitlines())


def describe_machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} cores, {model[1] if model else 'unknown CPU'}"


def measure(commands: list[str], options: argparse.Namespace) -> dict[str, Any]:
    kvd = read_version(options.programs / "kvd")
    result: dict[str, Any] = {"label": options.label.replace("VERSION", kvd.split()[-1]), "commands": commands,
                              "machine": describe_machine(), "versions": [f"kvd: {kvd}"]}
    if "{etcd}" in commands[0]:
        result["versions"].append(f"etcd: {read_version(options.etcd)}")
    started = time.monotonic()
    for command in commands:
        with tempfile.NamedTemporaryFile() as report:
            words = [word.format(json=report.name, **vars(options)) for word in command.split()]
            print("+", *words, flush=True)
            if "{json}" in command:
                subprocess.run(words, cwd=ROOT, env=ENVIRONMENT, check=True)
                result |= {name: value for name, value in json.load(report).items() if value}
            else:
                output = subprocess.check_output(words, cwd=ROOT, env=ENVIRONMENT)
                result.setdefault("runs", []).extend(map(json.loads, output.splitlines()))
    return result | {"elapsed_seconds": round(time.monotonic() - started)}


def parse_options() -> argparse.Namespace:
    def absolute(path: str) -> Path:
        return Path(path).absolute()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=f"by default, all of {', '.join(PARTS)}")
    parser.add_argument("--etcd", type=absolute, required=True, help="the etcd binary, beside etcdctl and etcdutl")
    parser.add_argument("--programs", type=absolute, default=ROOT / "target/release", help="directory with kvd, kvctl and kvutl")
    parser.add_argument("--compare", type=absolute, help="kvd-bench-compare, if it is not in that directory")
    parser.add_argument("--label", default="VERSION", help="kvd's version in the tables, such as 'VERSION with PGO'")
    options = parser.parse_args()
    options.compare = options.compare or options.programs / "kvd-bench-compare"
    for part in options.parts:
        if part not in PARTS:
            parser.error(f"unknown part {part}: use {', '.join(PARTS)}")
    launchers = [options.compare] if any("{compare}" in PARTS[part][0] for part in options.parts) else []
    for program in [options.etcd, options.programs / "kvd", *launchers]:
        if not shutil.which(program):
            parser.error(f"{program} is not an executable file")
    try:
        version = re.match(r"etcd Version: (\d+)\.(\d+)\.(\d+)", read_version(options.etcd))
    except (OSError, subprocess.CalledProcessError) as error:
        parser.error(f"cannot read the version of {options.etcd}: {error}")
    if not version or tuple(map(int, version.groups())) < OLDEST_ETCD:
        parser.error("use etcd 3.7.5 or later: 3.7.1 resends log entries, which flatters kvd")
    return options


def main() -> None:
    options = parse_options()
    failures = []
    for part in options.parts:
        try:
            result = measure(PARTS[part], options)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{part}: {error}", file=sys.stderr)
            failures.append(part)
        else:
            (ROOT / f"benches/results/{part}.json").write_text(json.dumps(result, indent=2) + "\n")
    subprocess.run([sys.executable, ROOT / "benches/render.py"], check=True)
    if failures:
        sys.exit(f"these parts failed, and keep their earlier results: {' '.join(failures)}")


if __name__ == "__main__":
    main()

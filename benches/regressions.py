#!/usr/bin/env python3
"""Lists the costs that have grown from one build to another, and fails if there are any.

Both builds run each group of the sweep, a fleet of clients and two scenes on cold volumes, in alternating order.
A cost has grown if it is too high in five of five pairs of runs: by over 30% for CPU time, which is noisy, and by
over 10% for memory, threads, requests and the clients' losses. A workload stops early once none of its costs can
meet that rule.

Use an idle machine, and build both with the same profile. Requires root, Go, openssl, FUSE and loop devices.
"""

import argparse
import json
import shutil
import subprocess
import sys
from pathlib import Path
from statistics import median

from measure import ENVIRONMENT, ROOT

PAIRS = 5
CPU_GROWTH_MAX = 1.3
GROWTH_MAX = 1.1
# The figures that the workloads print, and the factor by which each may grow. Reads are the requests to a volume.
LIMITS = {
    **dict.fromkeys(["member_us", "tool_us", "member_cpu_seconds"], CPU_GROWTH_MAX),
    **dict.fromkeys(["member_kib", "tool_kib", "peak_member_bytes", "threads", "peak_threads", "tool_requests",
                     "rollout_reads", "reads"], GROWTH_MAX),
    # A build that drops its clients would otherwise look cheaper.
    **dict.fromkeys(["lost_leases", "lost_watches", "failed_reads"], GROWTH_MAX),
}
SWEEP = "go -C benches/sweep run ."

# An operation, and one of the figures in LIMITS.
Cost = tuple[str, str]
# A cost's value in each pair of runs, first with the old build and then with the new one.
Samples = list[tuple[float, float]]


def list_workloads() -> dict[str, str]:
    """Returns the command of each workload."""
    groups = subprocess.check_output([*SWEEP.split(), "-list"], cwd=ROOT, text=True).split()
    return {group: f"{SWEEP} -groups {group} -server {{kvd}}" for group in groups} | {
        "fleet": "go -C benches/fleet run . -clients 1000 -key ec -pause 2s -server {kvd}",
        "rollout": "benches/volumes/run.py {kvd} crowd:gp3",
        "evicted": "benches/volumes/run.py {kvd} evicted:gp3",
    }


def measure_costs(workload: str, command: str, programs: Path) -> dict[Cost, float]:
    words = [word.format(kvd=programs / "kvd") for word in command.split()]
    output = subprocess.check_output(words, cwd=ROOT, env=ENVIRONMENT)
    costs = {(row.get("operation", workload), figure): row[figure]
             for row in map(json.loads, output.splitlines()) for figure in LIMITS if figure in row}
    if not costs:
        raise ValueError("it printed no figures")
    return costs


def find_growth(workload: str, command: str, old: Path, new: Path) -> dict[Cost, Samples]:
    """Returns the costs that were too high in every pair of runs."""
    suspects: dict[Cost, Samples] = {}
    for pair in range(PAIRS):
        if pair % 2 == 0:
            old_costs = measure_costs(workload, command, old)
            new_costs = measure_costs(workload, command, new)
        else:
            new_costs = measure_costs(workload, command, new)
            old_costs = measure_costs(workload, command, old)
        if unmatched := old_costs.keys() ^ new_costs.keys():
            raise ValueError(f"only one build printed {': '.join(min(unmatched))}")
        if pair == 0:
            suspects = {cost: [] for cost in old_costs}
        suspects = {cost: [*samples, (old_costs[cost], new_costs[cost])] for cost, samples in suspects.items()
                    if new_costs[cost] > LIMITS[cost[1]] * max(old_costs[cost], 0)}
        print(f"{workload}: {len(suspects)} of {len(old_costs)} costs are suspect after pair {pair + 1}", file=sys.stderr)
        if not suspects:
            break
    return suspects


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path, help="directory with the baseline's kvd, kvctl and kvutl")
    parser.add_argument("new", type=Path, help="directory with the programs to check")
    parser.add_argument("workloads", nargs="*", default=[], help="groups of the sweep, fleet, rollout or evicted; by default, all")
    options = parser.parse_args()
    for program in (folder / name for folder in (options.old, options.new) for name in ("kvd", "kvctl", "kvutl")):
        if not shutil.which(program.absolute()):
            parser.error(f"{program} is not an executable file")
    commands = list_workloads()
    if unknown := [workload for workload in options.workloads if workload not in commands]:
        parser.error(f"unknown workload {unknown[0]}: use {', '.join(commands)}")
    problems = []
    for workload in options.workloads or commands:
        try:
            growth = find_growth(workload, commands[workload], options.old.absolute(), options.new.absolute())
        except (OSError, ValueError, subprocess.CalledProcessError) as error:
            problems.append(f"{workload} could not be compared: {error}")
            continue
        for (operation, figure), samples in growth.items():
            old, new = map(median, zip(*samples, strict=True))
            print(f"{operation}: {figure} has grown from {old:,.1f} to {new:,.1f}", flush=True)
        if growth:
            problems.append(f"{workload} has costs that have grown")
    if problems:
        sys.exit("\n".join(problems))
    print("no cost has grown")


if __name__ == "__main__":
    main()

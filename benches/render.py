#!/usr/bin/env python3
"""Writes the tables and plots of README.md and the manual from the results of measure.py.

In a page, the text between <!--NAME--> and <!--end--> comes from BLOCKS[NAME].
"""

import argparse
import html
import json
import math
import re
import sys
from collections.abc import Callable, Iterable
from functools import cache
from statistics import median
from typing import Any

from measure import PARTS, ROOT

SERVERS = {"kvd": "#0f766e", "etcd": "#b45309"}
NODES = ["nodes-500", "nodes-1000", "nodes-2500", "nodes-5000"]
SURGES = {"puts": "surge", "gets": "surge-get"}
PAGES = ["README.md", "docs/benchmarks.md"]
MIB = 1 << 20
# The CPU rule of docs/sizing.md, about 0.3 cores for 1,000 clients, and its safety factor.
RECOMMENDED_CLIENTS_PER_CORE = 3500
SAFETY_FACTOR = 2
# A surge whose generator was later than this did not offer its rate.
GENERATOR_LAG_MS_MAX = 1000
# The share of etcd's CPU time that an operation should take at most.
CPU_SHARE_GOAL = 0.5
SWEEP_GROUPS = {
    "range": "Ranges", "txn": "Transactions", "widetxn": "Long transactions", "history": "Long histories",
    "large": "Large values", "watch": "Watches", "lease": "Leases", "lock": "Locks", "auth": "Authentication",
    "upkeep": "Maintenance", "connections": "Connections", "http": "JSON", "tool": "Tools", "three": "Three members",
}

Run = dict[str, Any]
# The part that a row comes from, and then its cells.
Row = list[str]


@cache
def read_result(part: str) -> dict[str, Any]:
    name = f"benches/results/{part}.json"
    try:
        result: dict[str, Any] = json.loads((ROOT / name).read_bytes())
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read {name}: {error}. Restore it, or measure that part again")
    return result


def select(part: str, section: str, **wanted: object) -> list[Run]:
    """Returns the runs with the wanted fields. It flattens their figures, and shortens `server` to kvd or etcd."""
    if not read_result(part).get(section):
        sys.exit(f"benches/results/{part}.json has no {section}: measure that part again")
    runs = []
    for run in read_result(part)[section]:
        run = run | run.get("measured", {}) | run.get("tally", {}) | dict(run.get("figures", []))
        run["server"] = run.get("server", "kvd").split()[0]
        if all(run[field] == value for field, value in wanted.items()):
            runs.append(run)
    return runs


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def middle(values: list[float]) -> str:
    return number(median(values))


def highest(values: list[float]) -> str:
    return number(max(values))


def tenths(values: list[float]) -> str:
    """Returns the median, rounded to one decimal place."""
    return number(round(median(values), 1))


def spread(values: list[float]) -> str:
    """Returns the median, and the range if the values differ."""
    low, high = number(min(values)), number(max(values))
    return middle(values) + (f" ({low}–{high})" if low != high else "")


def by_server(runs: list[Run], field: str, unit: int = 1, summarise: Callable[[list[float]], str] = middle) -> list[str]:
    """Returns a figure for each server that ran. A figure is null if a member exited or never recovered."""
    groups = [[run[field] for run in runs if run["server"] == server] for server in SERVERS]
    return ["failed" if None in group else summarise([value / unit for value in group]) for group in groups if group]


def pair(runs: list[Run], field: str, unit: int = 1, summarise: Callable[[list[float]], str] = middle) -> str:
    return " / ".join(by_server(runs, field, unit, summarise))


def versions(parts: Iterable[str]) -> list[str]:
    """Returns the distinct versions of kvd, and then of etcd."""
    results = [read_result(part) for part in parts]
    kvd = {f"kvd {result['label']}" for result in results}
    etcd = {f"etcd {version}" for result in results
            for version in re.findall(r"etcd: etcd Version: ([^;]+)", ";".join(result["versions"]))}
    return sorted(kvd) + sorted(etcd)


def table(header: str, rows: list[Row]) -> str:
    """The caption has the first row's versions, and a row with others says so."""
    caption = versions([rows[0][0]])
    columns = header.count("|") + 1
    lines = [f"| {header} |", "|---" * columns + "|"]
    for part, title, *cells in rows:
        if len(cells) != columns - 1 or not all(cells):
            sys.exit(f"benches/results/{part}.json lacks a figure for '{title}': measure that part again")
        if others := [version for version in versions([part]) if version not in caption]:
            title += f" ({', '.join(others)})"
        lines.append(f"| {' | '.join([title, *cells])} |")
    return "\n\n" + "\n".join(lines) + f"\n\n*{', '.join(caption)}*\n"


def summary() -> str:
    rows = [[part, title, *by_server(select(part, section, **wanted), field)] for title, part, section, wanted, field in [
        ("Puts per second, 1,000 clients", "peak", "peaks", {"case": "put"}, "per_second"),
        ("Linearizable gets per second", "peak", "peaks", {"case": "get"}, "per_second"),
        ("CPU time per put, µs", "peak", "peaks", {"case": "put"}, "cpu_us"),
        ("Failed puts at followers in three leader crashes", "failover", "failovers", {"fault": "is killed"}, "failed"),
    ]]
    rows.append(["go-per-core", "Clients per core that keep their leases through a rolling restart¹",
                 *(number(surviving_load(server, "none")) for server in SERVERS)])
    return table("Benchmark | kvd | etcd", rows)


def machines() -> str:
    return "; ".join(sorted({read_result(part)["machine"] for part in PARTS}))


def peak() -> str:
    rows = []
    for title, part, case in [("Put", "peak", "put"), ("Get", "peak", "get"),
                              ("Put, TLS and login", "peak-tls", "put +tls +auth simple"),
                              ("Get, TLS and login", "peak-tls", "get +tls +auth simple")]:
        runs = select(part, "peaks", case=case)
        rows.append([part, title, *(pair(runs, field) for field in ("per_second", "p99_ms", "cpu_us", "peak_mib"))])
    return table("Request | Per second | p99, ms | CPU µs each | Peak MiB per member", rows)


def leader_thread() -> str:
    return pair(select("peak-tls", "peaks", case="put at a follower +tls +auth simple", server="kvd"), "busiest_thread_us")


def one_client() -> str:
    rows = []
    for title, workload in [("Sequential puts at a follower", "put"),
                            ("Kubernetes traffic at its recorded rate", "control plane")]:
        runs = select("one-client", "measurements", workload=workload)
        rows.append(["one-client", title, pair(runs, "per_second"), pair(runs, "p99_us", 1000), pair(runs, "cpu_us")])
    return table("Requests | Per second | p99, ms | CPU µs each", rows)


def sweep() -> str:
    kvd, etcd = ({run["operation"]: run["member_us"] + run["tool_us"] for run in select("sweep", "runs", server=server)}
                 for server in SERVERS)
    rows = []
    for group, title in SWEEP_GROUPS.items():
        shares = {name.partition("/")[2]: kvd[name] / etcd[name]
                  for name in kvd if name in etcd and name.startswith(f"{group}/")}
        misses = [f"{name} ({number(share)})" for name, share in shares.items() if round(share, 2) > CPU_SHARE_GOAL]
        rows.append(["sweep", title, str(len(shares)), middle(list(shares.values())), "; ".join(misses) or "none"])
    return table(f"Group | Operations | Median | Operations above {CPU_SHARE_GOAL}", rows)


def distance(part: str) -> str:
    runs = select(part, "distances")
    names = dict.fromkeys(name for run in runs for name, _ in run["figures"])
    return table("Request | kvd | etcd", [[part, name, *by_server(runs, name)] for name in names])


def nodes() -> str:
    rows = []
    for part in NODES:
        runs = select(part, "nodes")
        rows.append([part, number(runs[0]["nodes"]), pair(runs, "cpu_us"), pair(runs, "peak_mib"),
                     pair(runs, "write_p99_ms", summarise=spread), pair(runs, "errors", summarise=spread)])
    return table("Nodes | CPU µs per write | Peak MiB per member | Write p99, ms | Errors", rows)


def scale() -> str:
    return table("Step | kvd | etcd", [
        ["scale", title, *by_server(select("scale", "scale", name=step), field, unit)] for title, step, field, unit in [
            ("Fill, s", "fill", "seconds", 1),
            ("Start, s", "start", "seconds", 1),
            ("Compact a few records, s", "compaction of a few records", "seconds", 1),
            ("Stream a snapshot, s", "snapshot", "seconds", 1),
            ("Disk space, MiB", "start", "disk_bytes", MIB),
        ]])


def volumes() -> str:
    rows = []
    for scene, volume, *setup in [("crowd", "p2", "120", "50", "200"), ("crowd", "e2", "500", "50", "200"),
                                  ("crowd", "gp3", "3,000", "50", "200"), ("crowd-250", "e2", "500", "250", "1,000"),
                                  ("crowd-250", "gp3", "3,000", "250", "1,000"), ("large", "gp3", "3,000", "800", "200")]:
        runs = select("volumes", "runs", scene=scene, volume=volume)
        fields = "rollout_seconds", "served_seconds", "unserved", "failed_puts", "lost_leases"
        rows.append(["volumes", *setup, *(pair(runs, field) for field in fields)])
    return table("IOPS | Store, MB | Applications | Rollout, s | Reading, s | Not served | Failed puts | Lost leases", rows)


def split_at_limit(runs: list[Run]) -> tuple[list[Run], list[Run]]:
    """Returns the runs of a search at the highest load that lost no lease, and those at the next load."""
    lossy_load = min((run["clients_per_core"] for run in runs if run["lost_leases"]), default=math.inf)
    safe_load = max(run["clients_per_core"] for run in runs if run["clients_per_core"] < lossy_load)
    return ([run for run in runs if run["clients_per_core"] == safe_load],
            [run for run in runs if run["clients_per_core"] == lossy_load])


def surviving_load(server: str, login: str) -> int:
    """Returns the most clients per core that kept their leases in every run."""
    safe_runs, _ = split_at_limit(select("go-per-core", "runs", server=server, login=login))
    return int(safe_runs[0]["clients_per_core"])


def go_per_core() -> str:
    if surviving_load("kvd", "password") < SAFETY_FACTOR * RECOMMENDED_CLIENTS_PER_CORE:
        sys.exit("benches/results/go-per-core.json no longer supports the CPU rule: correct docs/sizing.md and render.py")
    rows = []
    for title, server, login in [("kvd, with passwords", "kvd", "password"), ("kvd, with client certificates", "kvd", "certificate"),
                                 ("kvd, without a login", "kvd", "none"), ("etcd, without a login", "etcd", "none")]:
        safe_runs, lossy_runs = split_at_limit(select("go-per-core", "runs", server=server, login=login))
        losses = ["not tried"] * 2
        if lossy_runs:
            losses = [number(lossy_runs[0]["clients_per_core"]), pair(lossy_runs, "lost_leases", summarise=highest)]
        rows.append(["go-per-core", title, number(safe_runs[0]["clients_per_core"]),
                     spread([run["failed_reads"] for run in safe_runs]),
                     middle([run["client_cpu_seconds"] / run["seconds"] for run in safe_runs]), *losses])
    return table("Server | Clients per core | Failed reads | Cores used by the clients | First load with losses | Most leases lost there",
                 rows)


def go_fleet() -> str:
    runs = select("go-500", "runs")
    peak_mib = pair(select("go-3000", "runs"), "peak_member_bytes", MIB)
    lost_leases = number(sum(run["lost_leases"] for run in runs))
    return (f"\n\nAt {number(runs[0]['clients_per_core'])} clients per core, which is more than "
            f"[recommended](sizing.md#many-clients), 500 clients lost {'no' if lost_leases == '0' else lost_leases} "
            f"leases in runs with RSA and ECDSA keys ({versions(['go-500'])[0]}). With 3,000 clients and no CPU limit, a "
            f"member's memory peaked at {peak_mib} MiB ({versions(['go-3000'])[0]}).\n")


def valid_surges(part: str) -> list[Run]:
    return [run for run in select(part, "surges") if run["generator_lag_p99_ms"] <= GENERATOR_LAG_MS_MAX]


def surge() -> str:
    rows = []
    for request, part in SURGES.items():
        for rate in sorted({run["offered_per_second"] for run in select(part, "surges")}):
            runs = select(part, "surges", offered_per_second=rate)
            remarks = "".join(f" (invalid for {run['server']}: the generator lagged)"
                              for run in runs if run not in valid_surges(part))
            rows.append([part, f"{number(rate)} {request}{remarks}", pair(runs, "capacity"), pair(runs, "timely_per_second"),
                         pair(runs, "recovery_seconds", summarise=tenths).replace("failed", "over 8"),
                         pair(runs, "lost_leases")])
    image = "\n![Timely answers by offered puts](surge.svg)\n" if valid_surges("surge") else ""
    return table("Offered per second | Capacity | Timely answers | Seconds to recover | Lost leases, of 3", rows) + image


def failover() -> str:
    rows = []
    for title, fault in [("is killed", "is killed"), ("falls silent", "falls silent"), ("shuts down", "is stopped in order")]:
        runs = select("failover", "failovers", fault=fault)
        pauses = [run | {"ms": pause["secs"] * 1e3 + pause["nanos"] / 1e6} for run in runs for pause in run["pauses"]]
        rows.append(["failover", title, pair(pauses, "ms", summarise=spread), pair(runs, "failed")])
    return table("The leader | Longest pause, ms | Failed puts in three runs", rows)


def mirror() -> str:
    rows = []
    for title, runs in [("Three members", select("mirror", "runs", members=3, slow_syncs=False)),
                        ("Three members, 2 ms syncs", select("mirror", "runs", members=3, slow_syncs=True)),
                        ("One member, 1 GiB", select("mirror", "runs", mib=1024))]:
        rows.append(["mirror", title, pair(runs, "revisions_per_second"), pair(runs, "fenced_ms")])
    return table("etcd | Revisions per second | Write pause, ms", rows)


BLOCKS: dict[str, Callable[[], str]] = {
    "summary": summary, "machines": machines, "peak": peak, "leader-thread": leader_thread,
    "one-client": one_client, "sweep": sweep,
    "zones": lambda: distance("zones"), "regions": lambda: distance("regions"), "nodes": nodes,
    "scale": scale, "volumes": volumes, "go-per-core": go_per_core, "go-fleet": go_fleet,
    "surge": surge, "failover": failover, "mirror": mirror,
}


def ticks(values: Iterable[float]) -> range:
    """Returns up to seven round numbers, from zero to at least the largest value."""
    largest = math.ceil(max(1, *values))
    step = next(step for power in range(12) for factor in (1, 2, 5) if 6 * (step := factor * 10**power) >= largest)
    return range(0, largest + step, step)


def label(x: int, y: int, text: str, anchor: str = "start", colour: str = "#000") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{html.escape(text)}</text>'


def plot(runs: list[Run], x_field: str, y_field: str, x_title: str, title: str, parts: list[str]) -> str:
    """Returns an SVG image with a line of medians for each server, on the same linear axes."""
    x_ticks = ticks(run[x_field] for run in runs)
    y_ticks = ticks(run[y_field] for run in runs)

    def left(value: float) -> int:
        return 70 + round(590 * value / x_ticks[-1])

    def top(value: float) -> int:
        return 310 - round(240 * value / y_ticks[-1])

    shapes = ['<svg xmlns="http://www.w3.org/2000/svg" width="720" height="365" font-family="sans-serif" font-size="13">',
              '<rect width="100%" height="100%" fill="#fff"/>',
              f'<g font-size="16" font-weight="bold">{label(16, 26, title)}</g>',
              label(16, 46, ", ".join(versions(parts))), label(365, 353, x_title, "middle")]
    shapes += [label(left(x), 330, f"{x:,}", "middle") for x in x_ticks]
    shapes += [f'<path d="M70 {top(y)}H660" stroke="#ddd"/>' + label(62, top(y) + 4, f"{y:,}", "end") for y in y_ticks]
    for index, (server, colour) in enumerate(SERVERS.items()):
        own_runs = [run for run in runs if run["server"] == server]
        points = [(left(x), top(median(run[y_field] for run in own_runs if run[x_field] == x)))
                  for x in sorted({run[x_field] for run in own_runs})]
        line = " ".join(f"{x},{y}" for x, y in points)
        shapes.append(f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2"/>')
        shapes += [f'<circle cx="{x}" cy="{y}" r="4" fill="{colour}"/>' for x, y in points]
        shapes.append(label(560 + 55 * index, 46, f"● {server}", colour=colour))
    return "\n".join([*shapes, "</svg>\n"])


def render() -> dict[str, str]:
    """Returns the content of each file."""
    block = re.compile(r"<!--([a-z-]+)-->.*?<!--end-->", re.S)
    pages = {name: (ROOT / name).read_text(encoding="utf-8") for name in PAGES}
    if mismatches := set(BLOCKS) ^ {name for page in pages.values() for name in block.findall(page)}:
        sys.exit(f"these blocks are only in a page or only in benches/render.py: {', '.join(sorted(mismatches))}")
    files = {name: block.sub(lambda match: f"<!--{match[1]}-->{BLOCKS[match[1]]()}<!--end-->", page)
             for name, page in pages.items()}
    files["docs/nodes.svg"] = plot([run for part in NODES for run in select(part, "nodes")], "nodes", "cpu_us",
                                   "Simulated Kubernetes nodes", "CPU µs per write (lower is better)", NODES)
    if surges := valid_surges("surge"):
        files["docs/surge.svg"] = plot(surges, "offered_per_second", "timely_per_second", "Offered puts per second",
                                       "Timely answers per second (higher is better)", ["surge"])
    return files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file differs from its results")
    options = parser.parse_args()
    for name, content in render().items():
        path = ROOT / name
        if not options.check:
            path.write_text(content, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != content:
            sys.exit(f"{name} differs from benches/results: run benches/render.py")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Draws the chart of p99 latency from the stored results: benches/plot.py > docs/nodes.svg

Each bar is the median, over the runs, of the larger of the write and event p99. The scale is logarithmic.
"""

import json
import math
import statistics
from collections import defaultdict
from pathlib import Path

COLOURS = {"kvd": "#0f766e", "etcd": "#b45309"}
WIDTH, LEFT, TOP, DECADE, BAR, GAP = 720, 160, 70, 125, 20, 14


def read_latencies() -> dict[int, dict[str, list[float]]]:
    """Returns the latency of each run, by number of nodes and server."""
    latencies: dict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for path in (Path(__file__).parent / "results").glob("nodes-*.json"):
        for run in json.loads(path.read_text())["nodes"]:
            server = run["server"].removesuffix(" x3")
            if server in COLOURS:
                latencies[run["nodes"]][server].append(max(run["write_p99_ms"], run["event_p99_ms"]))
    return latencies


def position(milliseconds: float) -> int:
    return LEFT + round(DECADE * math.log10(max(milliseconds, 1)))


def text(x: int, y: int, content: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{content}</text>'


def bar(y: int, colour: str, runs: list[float]) -> str:
    if not runs:
        return text(LEFT + 6, y + 14, "not run")
    median = statistics.median(runs)
    end = position(median)
    remark = " (one run)" if len(runs) == 1 else ""
    label = text(end - 6, y + 14, f"{median:,.0f} ms{remark}", "end")
    return f'<rect x="{LEFT}" y="{y}" width="{end - LEFT}" height="{BAR - 2}" fill="{colour}"/><g fill="#fff">{label}</g>'


def draw_nodes() -> None:
    bars = []
    y = TOP
    for nodes, servers in sorted(read_latencies().items()):
        bars.append(text(LEFT - 50, y + 14, f"{nodes:,} nodes", "end"))
        for server, colour in COLOURS.items():
            bars += [text(LEFT - 8, y + 14, server, "end"), bar(y, colour, servers[server])]
            y += BAR
        y += GAP
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y + 30}" font-family="sans-serif" font-size="13">')
    print('<rect width="100%" height="100%" fill="#fff"/>')
    print(f'<g font-size="16" font-weight="bold">{text(16, 26, "p99 latency under Kubernetes load (lower is better)")}</g>')
    print(text(16, 46, "The larger of write and event p99. Three members and their clients on two cores; log scale."))
    for tick in (1, 10, 100, 1_000, 10_000):
        print(f'<path d="M{position(tick)} {TOP - 8}V{y}" stroke="#ddd"/>')
        print(text(position(tick), y + 18, f"{tick:,} ms", "middle"))
    print(*bars, "</svg>", sep="\n")


if __name__ == "__main__":
    draw_nodes()

#!/usr/bin/env python3
"""Shows what clients see when members with an empty page cache read from capped volumes.

Each scene prints one line of JSON. It fails if kvd breaks a promise; etcd is only measured.
Requires root, FUSE, loop devices, mkfs.ext4, cc and Go. The scene `large` needs memory cgroups and 5 GiB of memory.

  crowd      a rolling update of a store of 50 MB, and then 200 applications read 100 keys each
  crowd-250  the same with 250 MB and 1,000 applications
  evicted    the page cache is emptied while the members run, and then the 200 applications read
  large      a rolling update of a store of four times a member's memory, and then 200 applications read
  readiness  readiness waits for the store to load, but only for 30 s, and only while the others form a quorum
"""

import argparse
import base64
import contextlib
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rig import MIB, Caps, Member, cluster, isolate, probing, run, wait_until

HERE = Path(__file__).resolve().parent
CLASSES = {
    "p2": Caps(120, 25 * MIB, 2000),  # Azure's smallest premium SSDs, without burst credits
    "e2": Caps(500, 60 * MIB, 2000),  # Azure's standard SSDs
    "gp3": Caps(3000, 125 * MIB, 1000),  # Amazon's general-purpose SSDs
    "free": Caps(),
}
LOADING = "loading the store"

Figures = dict[str, Any]


class Clients:
    """A run of benches/fleet/crowd."""

    def __init__(self, members: list[Member], *arguments: str) -> None:
        command = ["../crowd", "-endpoints", ",".join(member.url for member in members), *arguments]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout
        self.process.stdout.readline()

    def finish(self) -> Figures:
        output, _ = self.process.communicate()
        if self.process.returncode:
            raise subprocess.CalledProcessError(self.process.returncode, self.process.args)
        return dict(json.loads(output))


def fill(members: list[Member], caps: Caps, keys: int, value_bytes: int = 2000) -> None:
    """Fills the store at full speed, and then caps the volumes."""
    Clients(members, f"-count={keys}", f"-value-bytes={value_bytes}", "fill").finish()
    for member in members:
        member.stop()
        member.start()
        member.wait_until_ready()
        run("sync", "--file-system", member.volume.path)
    for member in members:
        member.volume.cap(caps)


def restart_cold(member: Member) -> None:
    member.stop()
    member.volume.remount()
    member.start()


def roll_out(members: list[Member]) -> Figures:
    started = time.monotonic()
    reads = count_reads(members)
    for member in members:
        restart_cold(member)
        member.wait_until_ready()
    return {"rollout_seconds": round(time.monotonic() - started, 1), "rollout_reads": count_reads(members) - reads}


def count_reads(members: list[Member]) -> int:
    return sum(member.volume.count_reads() for member in members)


def read_in_crowd(members: list[Member], applications: int, seconds: int) -> Figures:
    term = members[0].read_term()
    reads = count_reads(members)
    bystanders = Clients(members, "bystanders")
    with probing(members) as failed_probes:
        figures = Clients(members, f"-count={applications}", f"-limit={seconds}s", "crowd").finish()
        final_reads = count_reads(members)
        # Long enough for abandoned reads to show, and for a starved lease to be noticed.
        time.sleep(5)
    cpu_seconds, peak_bytes, threads = zip(*(member.read_usage() for member in members), strict=True)
    return figures | bystanders.finish() | {
        "member_cpu_seconds": round(sum(cpu_seconds), 2), "peak_member_bytes": max(peak_bytes), "peak_threads": max(threads),
        "reads": final_reads - reads, "abandoned_reads": count_reads(members) - final_reads,
        "failed_probes": len(failed_probes), "elections": members[0].read_term() - term}


def crowd(server: Path, caps: Caps, applications: int = 200) -> Figures:
    with cluster(server) as members:
        fill(members, caps, 125 * applications)
        figures = roll_out(members) | read_in_crowd(members, applications, 120)
    # A store that was loaded needs no read for each of the 100 values. The system may have reclaimed a few pages.
    return figures | {"limits": {"unserved": 0, "failed_gets": 0, "reads": 10 * applications}}


def evicted(server: Path, caps: Caps) -> Figures:
    with cluster(server) as members:
        fill(members, caps, 25_000)
        for member in members:
            member.volume.evict()
        figures = read_in_crowd(members, 200, 10)
    if figures["reads"] < 200:
        raise RuntimeError(f"the page cache was not emptied: {figures}")
    # Each member may finish the reads that it has in flight.
    return figures | {"limits": {"abandoned_reads": 3 * 64}}


def large(server: Path, caps: Caps) -> Figures:
    memory = 192 * MIB
    with cluster(server, memory) as members:
        fill(members, caps, 4 * memory // 10_000, 10_000)
        return roll_out(members) | read_in_crowd(members, 200, 60)


def readiness(server: Path, caps: Caps) -> Figures:
    """Limits the bytes per second further, so that loading takes longer than any wait."""
    with cluster(server) as members:
        fill(members, caps, 40_000)
        first, second, third = members

        def restart_until_loading() -> None:
            first.volume.cap(caps._replace(bytes_per_second=10 * MIB))
            restart_cold(first)
            wait_until("readiness to wait for the loading", lambda: LOADING in (first.probe("/readyz") or ""), 60)
            first.volume.cap(caps._replace(bytes_per_second=MIB))

        restart_until_loading()
        started = time.monotonic()
        first.call("kv/put", key=base64.b64encode(b"served").decode())
        failed_probes = [path for path in ("/livez", "/health") if first.probe(path)]
        first.wait_until_ready()
        wait_seconds = time.monotonic() - started

        restart_until_loading()
        second.stop()
        wait_until("a leader", lambda: third.probe("/readyz") is None)
        waits_without_quorum = int(LOADING in (first.probe("/readyz") or ""))
        first.wait_until_ready(10)
        second.start()
        second.wait_until_ready()
        second_waits = int(LOADING in (first.probe("/readyz") or ""))
    return {"wait_seconds": round(wait_seconds, 1), "waits_without_quorum": waits_without_quorum,
            "second_waits": second_waits, "failed_probes": len(failed_probes),
            "limits": {"wait_seconds": 35, "waits_without_quorum": 0, "second_waits": 0}}


SCENES: dict[str, Callable[[Path, Caps], Figures]] = {
    "crowd": crowd, "crowd-250": lambda server, caps: crowd(server, caps, 1000),
    "evicted": evicted, "large": large, "readiness": readiness,
}


def play(server: Path, scene: str, volume: str) -> list[str]:
    """Prints the figures of one scene, and returns the promises that kvd has broken."""
    is_kvd = "kvd" in subprocess.check_output([server, "--version"], text=True)
    with tempfile.TemporaryDirectory(dir=".") as folder, contextlib.chdir(folder):
        try:
            figures = SCENES[scene](server, CLASSES[volume])
        except Exception:
            subprocess.run(["tail", "-n", "20", *Path().glob("*.log")], stdout=sys.stderr, check=False)
            raise
    limits = dict.fromkeys(["failed_puts", "lost_leases", "failed_probes", "elections"], 0) | figures.pop("limits", {})
    print(json.dumps({"server": "kvd" if is_kvd else "etcd", "scene": scene, "volume": volume} | figures), flush=True)
    return [f"{scene}:{volume}: {name} is {value}, and may be {limits[name]}"
            for name, value in figures.items() if is_kvd and name in limits and value > limits[name]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", type=lambda path: Path(path).resolve(), help="the program kvd or etcd")
    parser.add_argument("scenes", nargs="+", metavar="SCENE:CLASS", help=f"the classes are {', '.join(CLASSES)}")
    options = parser.parse_args()
    runs = [text.partition(":")[::2] for text in options.scenes]
    for scene, volume in runs:
        if scene not in SCENES or volume not in CLASSES:
            parser.error(f"unknown scene or class in {scene}:{volume}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="kvd-volumes-") as folder, contextlib.chdir(folder):
        # Go may download modules, so it runs before the network is isolated.
        run("go", "-C", HERE.parent / "fleet", "build", "-o", Path(folder, "crowd"), "./crowd")
        run("cc", "-std=gnu23", "-O2", HERE / "volume.c", "-o", "volume")
        isolate()
        failures = [failure for scene, volume in runs for failure in play(options.server, scene, volume)]
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()

"""Cuts the power of a member's disk, restarts the member, and looks for every write that it has acknowledged.

    cut_power.py FILE-SYSTEM CUTS [KVD-FLAG...]

A cut replaces the disk with one that fails all I/O, without a flush, so the page cache never reaches it. Writes
that the kernel has sent to the disk survive, even if it has not flushed them. The first cut follows the first
write of a new member, and every second cut comes during compactions and defragmentations.

Exits with 3 if a write is lost or the member refuses its data after a cut, and with 1 after any other failure.
It formats /dev/vdc, so run it only as a job.
"""

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event
from typing import Any

SECTORS = 2 * 1024**3 // 512
LOG = Path("/root/kvd.log")
TIMEOUT_SECONDS = 120
DATA_LOST = 3

# The value and revision of each acknowledged write, by key.
acknowledged: dict[str, tuple[str, int]] = {}
compactions: list[int] = []


def shell(command: str) -> None:
    subprocess.run(["sh", "-ec", command], check=True)


def call(method: str, path: str, body: str | None = None) -> Any:
    with closing(HTTPConnection("127.0.0.1", 2379, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        if response.status != 200:
            raise HTTPException(f"{path}: {response.read()!r}")
        return json.load(response)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}:\n{LOG.read_text()[-3000:]}")
        time.sleep(0.05)


def write() -> None:
    key = f"k/{os.urandom(8).hex()}"
    value = os.urandom(random.choice((8, 100, 1500))).hex()
    acknowledged[key] = value, call("PUT", f"/v1/kv/{key}", value)["revision"]
    call("PUT", "/v1/kv/churn", "x" * 60000)


def compact() -> None:
    revision = call("PUT", "/v1/kv/churn", "x")["revision"]
    call("POST", "/v3/kv/compaction", json.dumps({"revision": revision, "physical": True}))
    compactions.append(revision)
    if random.random() < 0.3:
        call("POST", "/v3/maintenance/defragment", "{}")


def repeat(request: Callable[[], None], is_cutting: Event) -> None:
    """Repeats the request until the cut makes it fail. An earlier failure is an error."""
    try:
        while True:
            request()
    except (OSError, HTTPException):
        if not is_cutting.is_set():
            raise


@contextmanager
def start_member(flags: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Connects and mounts the disk, and runs a member on it."""
    shell(f"""dmsetup create data --table '0 {SECTORS} linear /dev/vdc 0'
        mount --mkdir /dev/mapper/data /data""")
    with LOG.open("w") as log:
        member = subprocess.Popen(["kvd", "--data-dir=/data/a/b", "--snapshot-count=200", *flags], stderr=log)
    try:
        wait_until("the start", lambda: member.poll() is not None or "ready to serve" in LOG.read_text())
        if member.poll() is not None:
            print(f"the member has exited: {LOG.read_text().splitlines()[-1]}")
            sys.exit(DATA_LOST if acknowledged else 1)
        yield member
    finally:
        member.kill()
        member.wait()
        shell("umount /data; udevadm settle; dmsetup remove --retry data")


def cut_under_load(member: subprocess.Popen[bytes], number: int) -> None:
    is_cutting = Event()
    writes_before = len(acknowledged)
    compactions_before = len(compactions)
    requests = [write] * 3 + [compact] * (number % 2)
    with ThreadPoolExecutor(len(requests)) as pool:
        clients = [pool.submit(repeat, request, is_cutting) for request in requests]
        try:
            wait_until("a write", lambda: len(acknowledged) > writes_before)
            if compact in requests:
                wait_until("a compaction", lambda: len(compactions) > compactions_before)
            if number > 0:
                time.sleep(random.uniform(2, 6))
            is_cutting.set()
            shell(f"""dmsetup load data --table '0 {SECTORS} error'
                dmsetup resume --nolockfs --noflush --noudevsync data""")
        finally:
            member.kill()
    for client in clients:
        client.result()


def count_lost_writes(writes: dict[str, tuple[str, int]]) -> int:
    pairs = call("GET", "/v1/kv/k/?prefix").get("kvs", [])
    stored = {pair["key"]: (pair["value"], pair["mod_revision"]) for pair in pairs}
    return sum(stored.get(key) != expected for key, expected in writes.items())


def main() -> None:
    file_system, cuts, *flags = sys.argv[1:]
    shell(f"wipefs --all --quiet /dev/vdc; mkfs.{file_system} -q /dev/vdc")
    for number in range(int(cuts) + 1):
        with start_member(flags) as member:
            lost = count_lost_writes(acknowledged)
            if count_lost_writes({"k/never-written": ("", 1)}) != 1:
                sys.exit("the test cannot detect a lost write")
            load = f"{len(acknowledged)} writes, {len(compactions)} compactions"
            print(f"{file_system}, {number} cuts: {load}, {lost} lost")
            if lost:
                sys.exit(DATA_LOST)
            if number < int(cuts):
                cut_under_load(member, number)


if __name__ == "__main__":
    main()

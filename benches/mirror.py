#!/usr/bin/env python3
"""Measures how fast `kvctl mirror run` replays a backlog of 1 KiB puts, and how long `go-back` then fences kvd.

Prints one line of JSON. kvd has one member. `--slow-syncs` requires strace.
"""

import argparse
import json
import re
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

BACKLOG = 2000
QUOTA = f"--quota-backend-bytes={8 << 30}"
TIMEOUT_SECONDS = 120
# The same delay as in compare/src/cloud.rs.
SLOW_SYNCS = ["strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "--trace=fsync,fdatasync,sigaltstack",
              "--inject=fsync,fdatasync:delay_enter=2000"]


def request(url: str, method: str, path: str, body: bytes) -> bytes:
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{url}{path}: {response.read().decode()}")
        return response.read()


def wait_for_revision(url: str, wanted: int) -> int:
    """Returns the first observed revision that is at least `wanted`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            revision = int(json.loads(request(url, "POST", "/v3/kv/range", b'{"key":"AA=="}'))["header"]["revision"])
            if revision >= wanted:
                return revision
        time.sleep(0.02)
    raise TimeoutError(f"{url} did not reach revision {wanted}")


class Workspace:
    """A directory, ports and processes, which last until `cleanup` closes."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.folder = cleanup.enter_context(tempfile.TemporaryDirectory())

    def reserve_url(self) -> str:
        reservation = self.cleanup.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{reservation.getsockname()[1]}"

    def run(self, *command: str) -> str:
        result = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise RuntimeError(f"{command}: {result.stderr}")
        return result.stdout + result.stderr

    def spawn(self, *command: str) -> None:
        process = self.cleanup.enter_context(subprocess.Popen(command, cwd=self.folder))
        self.cleanup.callback(process.kill)

    def spawn_member(self, peer_url: str, *command: str) -> str:
        """Returns the member's client URL."""
        url = self.reserve_url()
        self.spawn(*command, QUOTA, "--log-level=error", f"--listen-peer-urls={peer_url}",
                   f"--listen-client-urls={url}", f"--advertise-client-urls={url}")
        return url


def start_etcd(options: argparse.Namespace, workspace: Workspace) -> list[str]:
    peers = {f"e{index}": workspace.reserve_url() for index in range(options.members)}
    urls = []
    for name, peer_url in peers.items():
        flags = [f"--name={name}", f"--data-dir={name}", f"--initial-advertise-peer-urls={peer_url}",
                 "--initial-cluster=" + ",".join(map("=".join, peers.items()))]
        wrapper = SLOW_SYNCS if options.slow_syncs else []
        urls.append(workspace.spawn_member(peer_url, *wrapper, str(options.etcd), *flags))
    return urls


def measure(options: argparse.Namespace, workspace: Workspace) -> dict[str, int]:
    kvd = workspace.spawn_member(workspace.reserve_url(), f"{options.kvd}/kvd")
    kvctl = [f"{options.kvd}/kvctl", f"--endpoints={kvd}"]
    wait_for_revision(kvd, 1)
    for index in range(options.mib):
        request(kvd, "PUT", f"/v1/kv/large/{index}", bytes(1 << 20))
    filled = wait_for_revision(kvd, 1)
    etcd = start_etcd(options, workspace)
    for index in range(BACKLOG):
        request(kvd, "PUT", f"/v1/kv/small/{index}", bytes(1024))
    for url in etcd:
        wait_for_revision(url, 1)

    workspace.spawn(*kvctl, "mirror", "run", ",".join(etcd))
    first = wait_for_revision(etcd[0], filled + 1)
    started = time.monotonic()
    last = wait_for_revision(etcd[0], filled + BACKLOG)
    rate = (last - first) / (time.monotonic() - started)
    [fenced] = re.findall(r"fenced for (\d+) ms", workspace.run(*kvctl, "mirror", "go-back", ",".join(etcd)))
    return {"members": options.members, "mib": options.mib, "slow_syncs": options.slow_syncs,
            "revisions_per_second": round(rate), "fenced_ms": int(fenced)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kvd", type=lambda path: Path(path).resolve(), help="directory with kvd and kvctl")
    parser.add_argument("etcd", type=lambda path: Path(path).resolve(), help="the etcd binary")
    parser.add_argument("--members", type=int, default=1, help="number of etcd members")
    parser.add_argument("--mib", type=int, default=1, help="size of the store before the backlog")
    parser.add_argument("--slow-syncs", action="store_true", help="add 2 ms to each of etcd's syncs")
    with ExitStack() as cleanup:
        print(json.dumps(measure(parser.parse_args(), Workspace(cleanup))))


if __name__ == "__main__":
    main()

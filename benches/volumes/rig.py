"""Three members, each on an imitated cloud volume that counts its requests and can be capped.

A volume is ext4 on a loop device, on a file that volume.c serves from memory. Everything is created in the current
directory, whose parent has that program. The members use fixed ports, so call `isolate` first.
"""

import ctypes
import fcntl
import json
import mmap
import os
import struct
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

MIB = 1 << 20
CLONE_NEWNS = 0x2_0000
CLONE_NEWNET = 0x4000_0000
LOOP_CONFIGURE = 0x4C0A
LOOP_CTL_ADD = 0x4C80
LOOP_CTL_REMOVE = 0x4C81
# A loop device with direct I/O, which allows many requests at once, that detaches itself after its last use.
LOOP_FLAGS = 16 | 4


class Caps(NamedTuple):
    """A cap of 0 is no cap. The latencies are estimates."""

    operations_per_second: int = 0
    bytes_per_second: int = 0
    latency_us: int = 0


def wait_until(what: str, condition: Callable[[], object], seconds: float = 120) -> None:
    """Repeats `condition` until it is true. An OSError counts as false."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {what}")


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def isolate() -> None:
    """Moves this process into its own network and mount namespaces."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create namespaces: run this as root")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")


def control_loop_device(request: int, number: int) -> bool:
    with open("/dev/loop-control") as control:
        return fcntl.ioctl(control, request, number) >= 0


def add_loop_device() -> int:
    """Returns the number of a new device, so that its settings affect nobody else."""
    for number in range(1000, 2000):
        with suppress(FileExistsError):
            control_loop_device(LOOP_CTL_ADD, number)
            return number
    raise OSError("the loop devices 1000 to 1999 are all taken")


class Volume:
    def __init__(self, name: str, cleanup: ExitStack) -> None:
        self.path = Path(name)
        self.path.mkdir()
        image = self.path.with_suffix(".img")
        image.touch()
        with open(self.path.with_suffix(".control"), "w+b") as control:
            control.truncate(mmap.PAGESIZE)
            self.control = mmap.mmap(control.fileno(), mmap.PAGESIZE)
        server = subprocess.Popen(["../volume", image, "4096", control.name], start_new_session=True)
        cleanup.callback(server.wait)
        cleanup.callback(server.kill)
        wait_until("FUSE", lambda: image.stat().st_size, 10)
        cleanup.callback(run, "umount", "--lazy", image)
        number = add_loop_device()
        cleanup.callback(wait_until, "the loop device's removal", lambda: control_loop_device(LOOP_CTL_REMOVE, number))
        self.device = f"/dev/loop{number}"
        self.loop = os.open(self.device, os.O_RDWR)
        cleanup.callback(os.close, self.loop)
        backing = os.open(image, os.O_RDWR | os.O_DIRECT)
        fcntl.ioctl(self.loop, LOOP_CONFIGURE, struct.pack("II52xI240x", backing, 512, LOOP_FLAGS))
        os.close(backing)
        for setting, value in ("max_sectors_kb", "256"), ("read_ahead_kb", "128"), ("scheduler", "none"):
            Path(f"/sys/block/loop{number}/queue/{setting}").write_text(value)
        run("mkfs.ext4", "-q", "-m0", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", self.device)
        run("mount", self.device, self.path)
        cleanup.callback(run, "umount", "--lazy", self.path)
        self.cap(Caps())

    def cap(self, caps: Caps) -> None:
        self.caps = caps
        struct.pack_into("3Q", self.control, 0, *caps)

    def count_reads(self) -> int:
        return int(struct.unpack_from("Q", self.control, 24)[0])

    def evict(self) -> None:
        """Empties the page cache while the files are in use."""
        run("sync", "--file-system", self.path)
        for path in self.path.rglob("*.seg"):
            with suppress(FileNotFoundError), open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def remount(self) -> None:
        """Empties the page cache, as Kubernetes does when it replaces a pod."""
        caps = self.caps
        self.cap(Caps())
        run("umount", self.path)
        os.fsync(self.loop)
        os.posix_fadvise(self.loop, 0, 0, os.POSIX_FADV_DONTNEED)
        run("mount", self.device, self.path)
        self.cap(caps)


def create_memory_cgroup(name: str, limit: int, cleanup: ExitStack) -> Path:
    """Returns the file through which a process joins the new cgroup."""
    root = Path("/sys/fs/cgroup")
    is_v1 = (root / "memory").is_dir()
    folder = (root / "memory" if is_v1 else root) / name
    folder.mkdir()
    cleanup.callback(folder.rmdir)
    (folder / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(limit))
    return folder / "cgroup.procs"


class Member:
    def __init__(self, server: Path, number: int, memory_limit: int | None, cleanup: ExitStack) -> None:
        name = f"m{number}"
        self.url = f"http://127.0.0.1:237{number}"
        self.log = Path(f"{name}.log")
        self.volume = Volume(name, cleanup)
        peer_url = "http://127.0.0.1:238{}".format
        self.command = [str(server), "--name", name, "--data-dir", f"{name}/data", "--quota-backend-bytes", str(2 << 30),
                        "--listen-client-urls", self.url, "--advertise-client-urls", self.url,
                        "--listen-peer-urls", peer_url(number), "--initial-advertise-peer-urls", peer_url(number),
                        "--initial-cluster", ",".join(f"m{peer}={peer_url(peer)}" for peer in range(3))]
        if memory_limit:
            processes = create_memory_cgroup(f"{Path.cwd().parent.name}-{name}", memory_limit, cleanup)
            self.command = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(processes), *self.command]
        self.start()
        cleanup.callback(self.kill)

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def kill(self) -> None:
        self.volume.cap(Caps())
        self.process.kill()
        self.process.wait()

    def probe(self, path: str) -> str | None:
        """Returns why a probe with the manifests' timeout fails, or None if it passes."""
        try:
            urllib.request.urlopen(self.url + path, timeout=3).close()
        except urllib.error.HTTPError as error:
            return error.read().decode()
        except OSError as error:
            return str(error)
        return None

    def wait_until_ready(self, seconds: float = 120) -> None:
        wait_until(f"the readiness of {self.url}", lambda: self.probe("/readyz") is None, seconds)

    def call(self, path: str, **request: str) -> Any:
        with urllib.request.urlopen(f"{self.url}/v3/{path}", json.dumps(request).encode(), 60) as response:
            return json.load(response)

    def read_usage(self) -> tuple[float, int, int]:
        """Returns the running process's CPU seconds, peak memory in bytes, and threads."""
        process = Path(f"/proc/{self.process.pid}")
        user_ticks, system_ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
        return ((int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK"),
                int(status["VmHWM"].removesuffix("kB")) << 10, int(status["Threads"]))

    def read_term(self) -> int:
        return int(self.call("maintenance/status")["raftTerm"])


@contextmanager
def cluster(server: Path, memory_limit: int | None = None) -> Iterator[list[Member]]:
    with ExitStack() as cleanup:
        members = [Member(server, number, memory_limit, cleanup) for number in range(3)]
        for member in members:
            member.wait_until_ready()
        yield members


@contextmanager
def probing(members: list[Member]) -> Iterator[list[str]]:
    """Probes readiness and liveness every second, and collects the failures."""
    failures: list[str] = []
    is_over = threading.Event()

    def probe(member: Member, path: str) -> None:
        while not is_over.is_set():
            if failure := member.probe(path):
                failures.append(failure)
            is_over.wait(1)

    threads = [threading.Thread(target=probe, args=(member, path)) for member in members for path in ("/readyz", "/livez")]
    for thread in threads:
        thread.start()
    try:
        yield failures
    finally:
        is_over.set()
        for thread in threads:
            thread.join()

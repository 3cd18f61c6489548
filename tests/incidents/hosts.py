"""Three members on hosts of their own, with a router, clients, and the means to cause faults."""

import base64
import fcntl
import http.client
import json
import os
import queue
import re
import signal
import ssl
import struct
import subprocess
import sys
import threading
import time

FAILURES = (OSError, ValueError, http.client.HTTPException)

SLOW_SYNC_C = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>
/* Each sync first waits while the file SYNC_HOLD exists, and then as many milliseconds as the file SYNC_DELAY has bytes. */
static void delay(void) {
    struct stat s;
    while (!access(getenv("SYNC_HOLD"), F_OK)) usleep(20000);
    if (!stat(getenv("SYNC_DELAY"), &s)) for (long ms = s.st_size; ms > 0; ms -= 50) usleep(50000);
}
int fsync(int fd) { delay(); return ((int (*)(int))dlsym(RTLD_NEXT, "fsync"))(fd); }
int fdatasync(int fd) { delay(); return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd); }
"""


def sh(command):
    return subprocess.run(["sh", "-ec", command], check=True, stdout=subprocess.PIPE, text=True).stdout


def b64(text):
    return base64.b64encode(text.encode()).decode()


def background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def write(path, text):
    with open(path, "w") as file:
        file.write(text)


def attempt(work):
    try:
        return work()
    except FAILURES:
        return None


def until(seconds, work):
    end = time.time() + seconds
    while not (result := attempt(work)) and time.time() < end:
        time.sleep(0.2)
    return result


def need(fact, what):
    if not fact:
        raise AssertionError(f"not so: {what}")
    return what


def certify(member, authority="ca", issued="now", days=365):
    """Gives the member a certificate for both of its ports."""
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    if not os.path.exists(f"{authority}.crt"):
        sh(
            f"faketime '2 years ago' openssl req -x509 -days 3650 {key} -keyout {authority}.key -out {authority}.crt -subj /CN={authority} "
            "-addext keyUsage=critical,keyCertSign 2>/dev/null"
        )
    write("extensions", f"subjectAltName=IP:{member.ip},IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n")
    sh(
        f"openssl req {key} -keyout {member.name}.key -subj /CN={member.name} 2>/dev/null | faketime '{issued}' openssl x509 -req "
        f"-CA {authority}.crt -CAkey {authority}.key -days {days} -extfile extensions -out {member.name}.crt 2>/dev/null"
    )


class Member:
    """A host at 10.9.N.2 with its own disk, and the member on it. The router, which is also the clients' host, is 10.9.N.1."""

    def __init__(self, cluster, n):
        self.cluster, self.n, self.name, self.ip = cluster, n, f"m{n}", f"10.9.{n}.2"
        self.process, self.env, self.wrapper, self.flags = None, {}, [], []
        self.host = subprocess.Popen(["unshare", "-n", "sh", "-c", "echo; exec sleep 3600"], stdout=subprocess.PIPE)
        self.host.stdout.readline()
        self.enter = ["nsenter", "-t", str(self.host.pid), "-n"]
        sh(
            f"ip link add r{n} type veth peer name eth0 netns {self.host.pid}; ip addr add 10.9.{n}.1/24 dev r{n}; ip link set r{n} up; "
            f"mkdir {self.name}; mount -t tmpfs -o size=1g,mode=700 none {self.name}"
        )
        self.inside(
            f"ip link set lo up; ip addr add {self.ip}/24 dev eth0; ip link set eth0 gso_max_segs 1 up; ip route add default via 10.9.{n}.1"
        )
        options = cluster.incident.options
        self.scheme = "https" if options.get("tls") == "client" else "http"
        self.client_url = f"{self.scheme}://{self.ip}:2379"
        self.peer_url = f"{'https' if options.get('tls') == 'peer' else 'http'}://{f'{self.name}.test' if options.get('names') else self.ip}:2380"
        if options.get("tls"):
            certify(self)
            p = "--peer-" if options["tls"] == "peer" else "--"
            self.flags += [f"{p}cert-file={self.name}.crt", f"{p}key-file={self.name}.key"]
            if options["tls"] == "peer":
                self.flags += ["--peer-trusted-ca-file=ca.crt", "--peer-client-cert-auth"]

    def inside(self, command):
        return subprocess.run([*self.enter, "sh", "-ec", command], check=True, stdout=subprocess.PIPE, text=True).stdout

    def start(self, *more):
        env = {
            **os.environ,
            "LD_PRELOAD": self.cluster.library,
            "SYNC_DELAY": os.path.abspath(f"{self.name}.delay"),
            "SYNC_HOLD": os.path.abspath(f"{self.name}.hold"),
            **self.env,
        }
        self.process = subprocess.Popen(
            [
                *self.enter,
                *self.wrapper,
                os.environ["KVD"],
                f"--name={self.name}",
                f"--data-dir={self.name}/data",
                f"--listen-client-urls={self.scheme}://0.0.0.0:2379",
                f"--advertise-client-urls={self.client_url}",
                f"--listen-peer-urls={self.peer_url.split(':')[0]}://0.0.0.0:2380",
                f"--initial-advertise-peer-urls={self.peer_url}",
                "--initial-cluster=" + ",".join(f"{m.name}={m.peer_url}" for m in self.cluster.members),
                *self.cluster.incident.options.get("flags", []),
                *self.flags,
                *more,
            ],
            env=env,
            stderr=open(f"{self.cluster.out}/{self.name}.log", "a"),
        )

    def runs(self):
        return self.process.poll() is None

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait()

    def restart(self):
        self.stop()
        self.start()
        need(self.serves(), f"{self.name} serves again")

    def connect(self, timeout=5, source=None):
        more = {"timeout": timeout, "source_address": source and (source, 0)}
        if self.scheme == "http":
            return http.client.HTTPConnection(self.ip, 2379, **more)
        return http.client.HTTPSConnection(self.ip, 2379, context=ssl.create_default_context(cafile="ca.crt"), **more)

    def page(self, path, body=None, timeout=5, connection=None):
        c = connection or self.connect(timeout)
        try:
            c.request("GET" if body is None else "POST", path, body)
            reply = c.getresponse()
            data = reply.read().decode()
        except FAILURES:
            c.close()
            raise
        if not connection:
            c.close()
        if reply.status != 200:
            raise OSError(data[:300])
        return data

    def call(self, path, body, **more):
        return json.loads(self.page("/v3/" + path, json.dumps(body), **more))

    def put(self, key, value, **more):
        return self.call("kv/put", {"key": b64(key), "value": b64(value)}, **more)

    def get(self, key="?", **more):
        return self.call("kv/range", {"key": b64(key)}, **more)

    def serves(self, seconds=60):
        return until(seconds, self.get)

    def status(self):
        return self.call("maintenance/status", {})

    def id(self):
        return self.status()["header"]["member_id"]

    def metric(self, name):
        return sum(
            float(value) for value in re.findall(rf"^{name}(?:{{.*}})? (\S+)$", self.page("/metrics", timeout=20), re.M)
        )

    def syncs(self):
        return self.metric("etcd_disk_wal_fsync_duration_seconds_count"), self.metric(
            "etcd_disk_wal_fsync_duration_seconds_sum"
        )

    def stats(self):
        return open(f"/proc/{self.process.pid}/stat").read().rsplit(")")[1].split()

    def heap_mib(self):
        return int(re.search(r"RssAnon:\s*(\d+)", open(f"/proc/{self.process.pid}/status").read())[1]) >> 10

    def limit_cpu(self, cores):
        """Does what a container's CPU limit does. Returns a function that counts the throttled periods, and all."""
        group = self.cluster.cgroup
        os.mkdir(group)
        write(
            f"{group}/{'cpu.max' if os.path.exists(group + '/cpu.max') else 'cpu.cfs_quota_us'}",
            str(int(cores * 100_000)),
        )
        write(f"{group}/cgroup.procs", str(self.process.pid))
        return lambda: [
            int(re.search(rf"{name} (\d+)", open(f"{group}/cpu.stat").read())[1])
            for name in ("nr_throttled", "nr_periods")
        ]

    def dials(self, other, port=2380):
        """Returns the milliseconds that a TCP connection from this host takes, or None."""
        code = f"import socket, time; t = time.time(); socket.create_connection(('{other.ip}', {port}), 3); print(1000 * (time.time() - t))"
        done = subprocess.run([*self.enter, sys.executable, "-Sc", code], capture_output=True, text=True)
        return None if done.returncode else float(done.stdout)

    def delay_syncs(self, ms):
        write(f"{self.name}.delay", "." * ms)

    def hold_syncs(self, is_held):
        if is_held:
            write(f"{self.name}.hold", "")
        else:
            os.remove(f"{self.name}.hold")

    def ctl(self, *words):
        """Runs the client on this member's host, as `kubectl exec` does."""
        tls = ["--endpoints=https://127.0.0.1:2379", "--cacert=ca.crt"] if self.scheme == "https" else []
        command = [*self.enter, "timeout", "90", os.environ["KVCTL"], *tls, *words]
        done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        return done.returncode, done.stdout, done.stderr


class Cluster:
    def __init__(self, incident, out, library, cgroup):
        self.library, self.cgroup = library, cgroup
        self.incident, self.out, self.calls, self.began = incident, out, [], None
        sh(
            "ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward; for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$f; done; "
            "nft 'add table ip f; add chain ip f router { type filter hook forward priority 0; }'"
        )
        for file, text in {
            "hosts": "",
            "nsswitch.conf": "hosts: files\n",
            "resolv.conf": "nameserver 127.0.0.1\n",
        }.items():
            write(file, text)
            sh(f"mount --bind {file} /etc/{file}")
        self.members = self.m1, self.m2, self.m3 = [Member(self, n) for n in (1, 2, 3)]
        self.publish_names(self.members)

    def publish_names(self, members):
        write("hosts", "127.0.0.1 localhost\n" + "".join(f"{m.ip} {m.name}.test\n" for m in members))

    def start(self):
        began, options = time.time(), self.incident.options
        for m in self.members:
            m.start()
        need(all(m.serves() for m in self.members), "the cluster starts")
        connection = self.m1.connect(20)
        while not options.get("pause") and min(m.syncs()[0] for m in self.members) < 1100:
            for n in range(100):
                attempt(lambda n=n: self.m1.put(f"warm/{n}", "x" * 100, connection=connection))
        for m in self.members:
            background(self.client, m, options.get("pause", 0.25))
        time.sleep(max(3, began + options.get("age", 0) - time.time()))
        self.elect(self.m1)

    def elect(self, wanted):
        def move():
            leader = wanted.status().get("leader")
            if leader == wanted.id():
                return True
            for m in self.members:
                if m.id() == leader:
                    m.call("maintenance/transfer-leadership", {"targetID": wanted.id()})

        need(until(30, move), f"{wanted.name} leads")

    def client(self, member, pause):
        """Writes and reads objects of 2 kB through one connection, and notes the time of each pair."""
        connection = member.connect()
        while pause < 3600:
            began, key = time.time(), f"app/{member.name}/{len(self.calls) % 50}"
            done = attempt(
                lambda key=key: member.put(key, "x" * 2000, connection=connection) and member.get(key, connection=connection)
            )
            self.calls.append((member.name, began, time.time() - began if done else None))
            time.sleep(pause)

    def experience(self, since, till):
        parts = []
        for m in self.members:
            calls = [took for name, began, took in self.calls if name == m.name and since <= began < till]
            times = sorted(took * 1000 for took in calls if took) or [0]
            parts.append(
                f"{m.name} {calls.count(None)} of {len(calls)} failed, median {times[len(times) // 2]:.0f} ms, worst {times[-1]:.0f} ms"
            )
        return "; ".join(parts)

    def wait(self, seconds):
        """Waits until the fault is that old."""
        time.sleep(max(0, self.began + seconds - time.time()))

    def drop(self, *rules):
        for rule in rules:
            sh(f"nft 'add rule ip f router {rule} counter drop'")

    def dropped(self):
        return sum(map(int, re.findall(r"packets (\d+)", sh("nft list ruleset"))))

    def delay(self, seconds, *selectors):
        """Holds the packets that these `ip rule` selectors match for a while. It needs no netem."""
        tun, waiting = os.open("/dev/net/tun", os.O_RDWR), queue.Queue()
        fcntl.ioctl(tun, 0x400454CA, struct.pack("16sH", b"far", 0x1001))  # TUNSETIFF: a tunnel without packet headers
        sh(
            "ip link set far txqueuelen 10000 up; ip route add default dev far table 9; ip rule add iif far lookup main priority 1"
        )
        for selector in selectors:
            sh(f"ip rule add {selector} lookup 9 priority 2")

        def take():
            while packet := os.read(tun, 65536):
                waiting.put((time.time() + seconds, packet))

        def give():
            while item := waiting.get():
                time.sleep(max(0, item[0] - time.time()))
                os.write(tun, item[1])

        background(take)
        background(give)

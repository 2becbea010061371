#!/usr/bin/env python3
"""What a TCP client on the LAN sees of a VM with a LAN address, beside one on a bridge.

Usage: measure-lan-address.py GODWIT [ROUNDS [kvm]]

It needs root on Debian, from which it takes a kernel and BusyBox. Three nodes run in network namespaces, and emulate their VMs.
An emulated VM is slow just after a migration. With `kvm`, the VMs are test guests instead, which have only UDP.
"""

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable

NODES = {"c": "10.77.0.3", "a": "10.77.0.1", "b": "10.77.0.2"}
VMS = {"address": "10.77.0.50", "bridge": "10.77.0.51"}
USES_KVM = sys.argv[3:] == ["kvm"]
INITRD = r"""
apt-get download -qq busybox-static $(apt-cache depends linux-image-cloud-amd64 | awk '/Depends: linux-image/ {print $2}')
for package in *.deb; do dpkg-deb -x $package files; done
cp files/boot/vmlinuz-* kernel
mkdir -p root/bin root/dev root/proc; cp $(find files -type f -path '*bin/busybox') root/bin
find files \( -name 'virtio*.ko*' -o -name '*failover.ko*' \) -exec cp {} root \;
cat >root/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
for pass in 1 2 3; do for module in /virtio.* /virtio_ring* /virtio_pci* /*failover* /virtio_net*; do insmod $module; done; done 2>&-
ip address add $address dev eth0; ip link set eth0 up; ip route add default via 10.86.0.1
nc -ll -p 7 -e cat
END
chmod +x root/init; cd root; find . | bin/busybox cpio -o -H newc >../initrd
"""


def sh(script: str, check: bool = True) -> str:
    return subprocess.run(["sh", "-ec", script], check=check, stdout=subprocess.PIPE, text=True).stdout


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 240
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.2)


class Client:
    """Keeps one connection, and fails if it breaks."""

    def __init__(self, address: str) -> None:
        until(f"{address} accepts", lambda: self.connect(address))
        self.replies = [time.monotonic()]
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def connect(self, address: str) -> bool:
        try:
            self.socket = socket.create_connection((address, 7), 1)
        except OSError:
            return False
        self.socket.settimeout(None)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return True

    def run(self) -> None:
        while True:
            byte = bytes([len(self.replies) % 256])
            self.socket.sendall(byte)
            assert self.socket.recv(1) == byte
            self.replies.append(time.monotonic())
            time.sleep(0.002)

    def longest_gap_ms(self, since: float) -> float:
        now = time.monotonic()
        until("the VM replies", lambda: self.replies[-1] > now or not self.thread.is_alive())
        if not self.thread.is_alive():
            sys.exit("the connection broke")
        times = self.replies[:]
        return 1e3 * max(second - first for first, second in zip(times, times[1:]) if second > since)


class UdpClient(Client):
    """Repeats a request after 200 ms, as TCP does."""

    def connect(self, address: str) -> bool:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.connect((address, 7))
        self.socket.settimeout(0.2)
        return self.exchange(b"first")

    def exchange(self, request: bytes) -> bool:
        try:
            self.socket.send(request)
            while self.socket.recv(64) != request:
                pass
        except OSError:
            return False
        return True

    def run(self) -> None:
        while True:
            if self.exchange(b"%d" % len(self.replies)):
                self.replies.append(time.monotonic())
            time.sleep(0.002)


class Cluster:
    def __init__(self, program: str) -> None:
        self.program = program
        sh("mount -t tmpfs none /run; ip link set lo up; ip link add switch up type bridge")
        sh("ip address add 10.77.0.254/24 dev switch")
        for name, address in NODES.items():
            sh(f"ip netns add {name}; ip link add to-{name} master switch up type veth peer name eth0 netns {name}")
            sh(f"ip -n {name} link add br0 up type bridge; ip -n {name} link set eth0 master br0 up")
            sh(f"ip -n {name} address add {address}/24 dev br0; ip -n {name} link set lo up")
            join = "cluster init" if name == "c" else "cluster join -"
            token = "true" if name == "c" else f"{self.on('c')} cluster token --data-dir c"
            sh(f"{token} | {self.on(name)} {join} --data-dir {name} --name {name} --listen {address}:7400")
            self.boot(name)
        self.run("node cordon c")
        self.run("network create lan --bridge br0")
        until("all nodes have both networks", lambda: all(len(one["nodes"]) == 3 for one in self.get("networks")["items"]))

    def on(self, node: str) -> str:
        return f"nsenter --net=/run/netns/{node} {self.program}"

    def boot(self, node: str) -> None:
        sh(f"ip link set to-{node} up")
        accel = "kvm" if USES_KVM else "software"
        sh(f"{self.on(node)} node --data-dir $PWD/{node} --socket $PWD/{node}.sock --accel {accel} >>{node}.log 2>&1 &")
        until(f"{node} is ready", lambda: self.get(f"nodes/{node}").get("state") == "ready")

    def cut_power(self, node: str) -> None:
        sh(f"ip link set to-{node} down; kill -9 $(ip netns pids {node})", check=False)

    def run(self, arguments: str) -> None:
        sh(f"GODWIT_SOCKET=c.sock {self.program} {arguments}")

    def get(self, path: str) -> dict:
        return json.loads(sh(f"curl -s -H 'Godwit-Feature-Level: 5' --unix-socket c.sock http://godwit/v1/{path}", check=False) or "{}")

    def has_standbys(self) -> bool:
        return all(self.get(f"guests/{vm}").get("standby", {}).get("state") == "armed" for vm in VMS)


def report(what: str, gaps: dict[str, list[float]]) -> None:
    for vm, values in gaps.items():
        print(f"{what}, {vm}: median {statistics.median(values):.1f} ms, at most {max(values):.1f}, of {len(values)}", flush=True)


def measure(program: str, rounds: int) -> None:
    cluster = Cluster(program)
    nics = {"address": (f"default,ip=10.86.0.9 --address {VMS['address']}", "10.86.0.9/16"), "bridge": ("lan", f"{VMS['bridge']}/24")}
    for vm, (nic, address) in nics.items():
        boot = f"--kernel $PWD/kernel --initrd $PWD/initrd --cmdline 'quiet mitigations=off cryptomgr.notests address={address}'"
        if USES_KVM:
            boot = f"--cmdline 'net=ip:{address} heartbeat=5000'"
        cluster.run(f"vm create {vm} --memory 128M --node a --net {nic} {boot}")
    clients = {vm: (UdpClient if USES_KVM else Client)(address) for vm, address in VMS.items()}

    quiet, moved, cut = ({vm: [] for vm in VMS} for _ in range(3))
    for index in range(rounds // 2 * 2):
        for vm, client in clients.items():
            start = time.monotonic()
            cluster.run(f"vm migrate {vm} --to {'ba'[index % 2]}")
            moved[vm].append(client.longest_gap_ms(start))
            end = time.monotonic()
            time.sleep(end - start)
            quiet[vm].append(client.longest_gap_ms(end))
    report("longest gap, undisturbed", quiet)
    report("longest gap in a migration", moved)

    for vm in VMS:
        cluster.run(f"vm set {vm} --failover standby")
    for _ in range(rounds):
        until("both VMs have a standby", cluster.has_standbys)
        time.sleep(2)
        node, start = cluster.get("guests/address")["node"]["name"], time.monotonic()
        cluster.cut_power(node)
        time.sleep(1)
        for vm, client in clients.items():
            cut[vm].append(client.longest_gap_ms(start))
        cluster.boot(node)
    report("longest gap in a power cut", cut)


if __name__ == "__main__":
    if os.getpid() == 1:
        measure(sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 20)
    else:
        # Every process ends with the first one of its namespace.
        inner = [sys.executable, os.path.abspath(__file__), os.path.abspath(sys.argv[1]), *sys.argv[2:]]
        with tempfile.TemporaryDirectory() as directory:
            os.chdir(directory)
            if not USES_KVM:
                sh(INITRD)
            sys.exit(subprocess.call(["unshare", "--net", "--pid", "--mount-proc", "--kill-child", *inner]))

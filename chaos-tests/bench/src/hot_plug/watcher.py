"""The guest's side of `bench hot-plug`: reports the kernel's device events on the serial port, and serves requests from it."""

import mmap
import os
import select
import socket
import subprocess

MIB = 1 << 20
CHUNK_MIB = 64
# What `fill` leaves to the rest of the system.
RESERVE_MIB = 64
# From linux/netlink.h. Group 1 has the kernel's own events, which udev does not delay.
NETLINK_KOBJECT_UEVENT, KERNEL_GROUP = 15, 1
EVENTS = {
    (b"add", b"block"): "disk",
    (b"add", b"net"): "nic",
    (b"online", b"cpu"): "vcpu",
    (b"online", b"memory"): "memory",
}

chunks = []


def report(text):
    os.write(1, f"@ {text}\n".encode())


def settle():
    subprocess.run(["udevadm", "settle"], check=True)


def fill():
    # Random numbers are slow in an emulator, so one block is repeated. It is too long for a migration's compression to notice.
    block = os.urandom(4 * MIB)
    with open("/proc/meminfo") as info:
        available_kib = next(int(line.split()[1]) for line in info if line.startswith("MemAvailable:"))
    for _ in range((available_kib // 1024 - RESERVE_MIB) // CHUNK_MIB):
        chunk = mmap.mmap(-1, CHUNK_MIB * MIB, flags=mmap.MAP_PRIVATE)
        for _ in range(len(chunk) // len(block)):
            chunk.write(block)
        chunks.append(chunk)


def free(mib):
    count = int(mib) // CHUNK_MIB
    if count > len(chunks):
        raise MemoryError(f"only {len(chunks) * CHUNK_MIB} MiB are filled")
    for _ in range(count):
        chunks.pop().close()


def serve():
    settle()
    events = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_KOBJECT_UEVENT)
    events.bind((0, KERNEL_GROUP))
    report("ready")
    while True:
        if events in select.select([events, 0], [], [])[0]:
            fields = dict(field.partition(b"=")[::2] for field in events.recv(8192).split(b"\0"))
            device = EVENTS.get((fields.get(b"ACTION"), fields.get(b"SUBSYSTEM")))
            if device:
                report(device)
        else:
            # A terminal returns one line for each read.
            request, *arguments = os.read(0, 256).decode().split()
            {"settle": settle, "fill": fill, "free": free}[request](*arguments)
            report("done")


try:
    serve()
except Exception as error:
    report(f"failed: {error!r}")

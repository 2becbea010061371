#!/usr/bin/env python3
"""Runs Chromium without netlink sockets.

Nodes add and delete addresses in the browser's network namespace. Chromium would abort all requests at each such change, and it has
no option against that.
"""

import ctypes
import errno
import os
import socket
import struct
import sys

# linux/filter.h, linux/seccomp.h and linux/prctl.h, on x86-64.
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
SYS_SOCKET, FIRST_ARGUMENT = 41, 16
ALLOW, FAIL = 0x7FFF0000, 0x00050000
PR_SET_SECCOMP, SECCOMP_MODE_FILTER, PR_SET_NO_NEW_PRIVS = 22, 2, 38

PROGRAM: list[tuple[int, int, int, int]] = [
    (LOAD, 0, 0, 0),
    (JUMP_IF_EQUAL, 0, 3, SYS_SOCKET),
    (LOAD, 0, 0, FIRST_ARGUMENT),
    (JUMP_IF_EQUAL, 0, 1, socket.AF_NETLINK),
    (RETURN, 0, 0, FAIL | errno.EAFNOSUPPORT),
    (RETURN, 0, 0, ALLOW),
]


def prctl(*arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, (*arguments, 0, 0))):
        sys.exit(f"cannot filter the browser's system calls: {os.strerror(ctypes.get_errno())}")


code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in PROGRAM))
header = ctypes.create_string_buffer(struct.pack("HP", len(PROGRAM), ctypes.addressof(code)))
prctl(PR_SET_NO_NEW_PRIVS, 1, 0)
prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(header))
browser = os.environ.get("CHROMIUM", "chromium")
os.execvp(browser, [browser, *sys.argv[1:]])

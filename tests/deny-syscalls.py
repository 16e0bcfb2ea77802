#!/usr/bin/python3
"""Run a command under a seccomp filter that denies system calls, as a container runtime does.

Usage: deny-syscalls.py io_uring_setup[,io_setup...] COMMAND [ARGUMENT...]
"""

import ctypes
import errno
import os
import platform
import signal
import struct
import sys

NUMBERS = {
    "io_uring_setup": 425,
    "io_uring_enter": 426,
    "io_setup": {"x86_64": 206, "aarch64": 0}[platform.machine()],
}
BPF_LOAD_WORD, BPF_JUMP_EQUAL, BPF_RETURN = 0x20, 0x15, 0x06
SECCOMP_RET_ERRNO, SECCOMP_RET_ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2


def deny(names: list[str]) -> None:
    program = [(BPF_LOAD_WORD, 0, 0, 0)]
    for name in names:
        program += [(BPF_JUMP_EQUAL, 0, 1, NUMBERS[name]), (BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM)]
    program.append((BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, header, 0, 0):
        sys.exit(f"cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    deny(sys.argv[1].split(","))
    # Python ignores these, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[2], sys.argv[2:])

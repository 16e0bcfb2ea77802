"""Stalls the kernel's deferred release of files until this process ends. Run it only in a test guest.

Kernel workers close the files of a dead io_uring through one queue for the whole machine. A socket that lingers
blocks that queue, as the last close of a large deleted file does on a busy host. Prints "stalled" once a second ring
is seen to keep a file locked.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import socket
import struct
import time

IO_URING_SETUP = 425
IO_URING_REGISTER = 427
IORING_REGISTER_FILES = 2
LOCK_PATH = "/tmp/stalled-lock"


def close_through_ring(descriptor: int) -> None:
    """Leaves the last reference to a file with a ring, and closes the ring."""
    libc = ctypes.CDLL(None)
    ring = libc.syscall(IO_URING_SETUP, 1, ctypes.create_string_buffer(120))
    files = (ctypes.c_int * 1)(descriptor)
    assert libc.syscall(IO_URING_REGISTER, ring, IORING_REGISTER_FILES, files, 1) == 0
    os.close(descriptor)
    os.close(ring)
    time.sleep(0.5)


def is_stalled() -> bool:
    locked = os.open(LOCK_PATH, os.O_CREAT | os.O_RDWR)
    fcntl.flock(locked, fcntl.LOCK_EX)
    close_through_ring(locked)
    with open(LOCK_PATH, "rb") as again:
        try:
            fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def main() -> None:
    server = socket.create_server(("127.0.0.1", 0))
    sender = socket.create_connection(server.getsockname())
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 600))
    sender.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            sender.send(bytes(1 << 20))
    close_through_ring(sender.detach())
    while not is_stalled():
        pass
    print("stalled", flush=True)
    signal.pause()


main()

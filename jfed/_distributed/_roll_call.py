"""Finds out whether all tasks of a launcher run the same command, before they commit to one JAX program.

JAX aborts a process whose peers do not come. Here every task sends a checksum of its command to the first, which gives
all the same answer, so that they can go on separately instead.
"""

import contextlib
import hashlib
import json
import socket
import time
from collections.abc import Sequence

PATIENCE = 60.0  # seconds for which a task waits for the others
_PAUSE = 0.1
_AGREED = b"jfed: agreed"


def all_agree(address: str, command: Sequence[str], *, rank: int, size: int) -> bool:
    """Returns whether all tasks have come in time with this command.

    Args:
        address: "HOST:PORT" of the first task. The port is free again when this function returns.
        command: What must be equal in all tasks.
        rank: The number of this task.
        size: The number of tasks.

    Returns:
        The same answer in every task; False also if the port is taken or cannot be reached.
    """
    host, _, port = address.rpartition(":")
    checksum = hashlib.sha256(json.dumps(list(command)).encode()).digest()
    try:
        if rank == 0:
            return _call(host, int(port), checksum, size - 1)
        return _answer(host.strip("[]"), int(port), checksum)
    except OSError:
        return False


def _call(host: str, port: int, checksum: bytes, others: int) -> bool:
    deadline = time.monotonic() + PATIENCE
    interface = "127.0.0.1" if host in ("127.0.0.1", "localhost") else ""  # as for JAX's coordinator
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.ExitStack() as open_sockets:
        checksums: dict[socket.socket, bytes] = {}
        with socket.create_server((interface, port), family=family, backlog=others) as server:
            while len(checksums) < others:
                server.settimeout(max(deadline - time.monotonic(), _PAUSE))
                task = open_sockets.enter_context(server.accept()[0])
                if len(greeting := _received(task, len(checksum), deadline)) == len(checksum):  # or it is no task
                    checksums[task] = greeting
        if set(checksums.values()) != {checksum}:
            return False
        for task in checksums:
            task.sendall(_AGREED)
    return True


def _answer(host: str, port: int, checksum: bytes) -> bool:
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        try:
            first = socket.create_connection((host, port), timeout=PATIENCE)
        except OSError:
            time.sleep(_PAUSE)
            continue
        with first:
            first.sendall(checksum)
            # Longer than the first task waits, which must not count a task that has left.
            return _received(first, len(_AGREED), time.monotonic() + 2 * PATIENCE) == _AGREED
    return False


def _received(connection: socket.socket, length: int, deadline: float) -> bytes:
    connection.settimeout(max(deadline - time.monotonic(), _PAUSE))
    with connection.makefile("rb") as stream:
        return stream.read(length)

"""A small process that holds an agent's sockets between two of its processes, until a deadline.

While it does, the kernel queues new connections, requests and DNS queries. They must not wait forever: the holder of
a lock has to get an error if the next process never comes. systemd's descriptor store cannot promise that, because it
keeps its sockets through any number of failed starts, and gives copies to a process that may hang.

So the keeper is the only holder, and the kernel ends it at the deadline, with a signal that needs no handler. It gets
the sockets only after it has set that timer, and the next process takes them only when it is about to serve. Whatever
goes wrong, the sockets close.

The sockets are unread messages in a Unix socket, the *mailbox*. The keeper passes the mailbox to its first caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from itertools import batched

from pyconsul_agent.aio.timeouts import POLL_S, sleep

SOCKETS_PER_MESSAGE = 250
"""Linux allows 253."""

# The name in parentheses keeps systemd from warning of a leftover process at the next start.
_PROGRAM = """
import contextlib, signal, socket, sys, time
signal.setitimer(signal.ITIMER_REAL, max(0.001, float(sys.argv[1]) - time.monotonic()))
with contextlib.suppress(OSError), open("/proc/self/comm", "w") as name:
    name.write("(kept-sockets)")
mailbox, listener = socket.socket(fileno=0), socket.socket(fileno=1)
mailbox.send(b"1")
socket.send_fds(listener.accept()[0], [b"1"], [0])
"""


async def start(path: str, lifetime_s: float) -> socket.socket:
    """Start a keeper that listens at `path`, and return the sending end of its mailbox. Raises OSError."""
    sender, mailbox = socket.socketpair()
    try:
        with mailbox, socket.socket(socket.AF_UNIX) as listener:
            _remove(path)
            listener.bind(path)
            os.chmod(path, 0o600)
            listener.listen()
            os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-c", _PROGRAM, str(time.monotonic() + lifetime_s)],
                os.environ,
                file_actions=[(os.POSIX_SPAWN_DUP2, mailbox.fileno(), 0), (os.POSIX_SPAWN_DUP2, listener.fileno(), 1)],
                setsigmask=(signal.SIGHUP,),  # the unit sends it to end the agent's remaining scripts
                setsigdef=(signal.SIGALRM,),
            )
        sender.setblocking(False)
        if not await asyncio.get_running_loop().sock_recv(sender, 1):
            raise OSError(f"{sys.executable} has exited")
    except BaseException:
        sender.close()
        raise
    return sender


def send(sender: socket.socket, sockets: Sequence[socket.socket]) -> None:
    """Put copies of sockets into a keeper's mailbox. Raises OSError."""
    descriptors = [sock.fileno() for sock in sockets]
    for some_descriptors in batched(descriptors, SOCKETS_PER_MESSAGE, strict=False):
        socket.send_fds(sender, [b"1"], some_descriptors)


async def collect(path: str) -> list[socket.socket]:
    """Take the sockets from the keeper at `path`, which then exits. Without a keeper, there are none."""
    with socket.socket(socket.AF_UNIX) as caller:
        caller.setblocking(False)
        try:
            caller.connect(path)
            mailboxes = await _receive(caller)
        except OSError:  # there was no keeper, or its deadline has passed
            mailboxes = []
    _remove(path)
    sockets = []
    for mailbox in mailboxes:
        with mailbox:
            while batch := await _receive(mailbox):
                sockets += batch
    return sockets


async def _receive(source: socket.socket) -> list[socket.socket]:
    """Return the sockets of the next message, or none at the end."""
    while True:
        try:
            _, descriptors, _, _ = socket.recv_fds(source, 1, SOCKETS_PER_MESSAGE)
            break
        except BlockingIOError:
            await sleep(POLL_S)
    sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    for sock in sockets:
        sock.set_inheritable(False)
        sock.setblocking(False)
    return sockets


def _remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)

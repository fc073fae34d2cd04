"""Makes a forked child release the sockets of event loops whose threads stayed in the parent.

Otherwise the child keeps their ports and connections open: clients of a stopped agent would hang instead of being
refused, and the agent could not listen again.
"""

from __future__ import annotations

import _socket
import os
import selectors
import socket
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

CHILD_WAIT_S = 5.0
"""How long the parent waits after a fork for the child to release the sockets."""
WILDCARD_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - compared, not bound

_selectors: set[selectors.BaseSelector] = set()
_fork_state = threading.local()


def release_after_fork(selector: selectors.BaseSelector) -> None:
    """Make forked children release the descriptors that this selector watches, until `unregister_selector` is
    called.
    """
    _selectors.add(selector)


def unregister_selector(selector: selectors.BaseSelector) -> None:
    """Unregister a selector. Call this before closing it."""
    _selectors.discard(selector)


def _before_fork() -> None:
    _fork_state.pair = None
    if _selectors:
        with suppress(OSError):  # without descriptors, the child still releases them a moment later
            _fork_state.pair = socket.socketpair()


def _after_fork_in_parent() -> None:
    if _fork_state.pair is not None:
        with _fork_state.pair[0] as parent_socket, suppress(OSError):  # a slow or dead child must not block the fork
            _fork_state.pair[1].close()
            parent_socket.settimeout(CHILD_WAIT_S)
            parent_socket.recv(1)


def _after_fork_in_child() -> None:
    try:
        if _selectors:
            _detach_sockets()
    finally:
        _selectors.clear()
        if _fork_state.pair is not None:
            with _fork_state.pair[0], _fork_state.pair[1] as child_socket:
                child_socket.send(b".")


def _detach_sockets() -> None:
    """Redirect inherited sockets to /dev/null.

    Closing them is unsafe: their objects would later close a reused number.
    """
    watched_fds = {key.fd for selector in _selectors for key in selector.get_map().values()}
    ports = {port for descriptor in watched_fds if (port := _port(descriptor, is_connected=False))}
    # A connection that has just been accepted, or is not being read, is in no selector.
    accepted_fds = {
        descriptor for descriptor in _open() if _is_among_ports(_port(descriptor, is_connected=True), ports)
    }
    for selector in _selectors:
        with suppress(AttributeError, ValueError):  # poll has no descriptor, and kqueue's is not inherited
            watched_fds.add(selector.fileno())  # type: ignore[attr-defined]
    null_fd = os.open(os.devnull, os.O_RDWR)
    for descriptor in watched_fds | accepted_fds:
        if descriptor != null_fd:
            os.dup2(null_fd, descriptor, inheritable=False)
    if null_fd not in watched_fds:
        os.close(null_fd)


def _open() -> list[int]:
    for directory in ("/proc/self/fd", "/dev/fd"):
        with suppress(OSError):
            return [int(name) for name in os.listdir(directory)]
    return []


def _port(descriptor: int, *, is_connected: bool) -> tuple[str, int] | None:
    """Return the local address of a TCP socket whose connection state matches `is_connected`, or else None."""
    with suppress(OSError), _borrow_socket(descriptor) as sock:
        if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM:
            host, port = sock.getsockname()[:2]
            return (host, port) if _has_peer(sock) == is_connected else None
    return None


def _has_peer(sock: _socket.socket) -> bool:
    try:
        sock.getpeername()
    except OSError:
        return False
    return True


def _is_among_ports(port: tuple[str, int] | None, ports: set[tuple[str, int]]) -> bool:
    return port is not None and any((host, port[1]) in ports for host in (port[0], *WILDCARD_ADDRESSES))


@contextmanager
def _borrow_socket(descriptor: int) -> Iterator[_socket.socket]:
    """Wrap a descriptor in a socket object without taking ownership. Raises OSError if it is not a socket."""
    if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        raise OSError("no socket")
    default_timeout_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # a default timeout would make the socket non-blocking, in the parent too
    try:
        sock = _socket.socket(fileno=descriptor)  # gevent's patched socket class would also make it non-blocking
    finally:
        socket.setdefaulttimeout(default_timeout_s)
    try:
        yield sock
    finally:
        sock.detach()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)

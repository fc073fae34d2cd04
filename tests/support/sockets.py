"""Raw bytes to an agent's ports."""

from __future__ import annotations

import contextlib
import socket

from tests.support.waiting import PATIENCE_S

CLOSE_S = 9.0
"""For an agent to close a connection because of its bytes: after 10 s its time-outs would close it anyway."""


def dial(ip: str, port: int, *, source: str = "") -> socket.socket:
    return socket.create_connection((ip, port), PATIENCE_S, (source, 0) if source else None)


def send(connection: socket.socket, data: bytes, *, finish: bool = False) -> None:
    """As much as the agent takes: it may have answered and closed before the last byte, or before the `finish`."""
    with contextlib.suppress(ConnectionError):
        connection.sendall(data)
    if finish:
        with contextlib.suppress(OSError):  # not connected any more
            connection.shutdown(socket.SHUT_WR)


def until_closed(connection: socket.socket, timeout_s: float = CLOSE_S) -> bytes:
    """What the agent sends until it closes. Raises TimeoutError when it does not close in time."""
    connection.settimeout(timeout_s)
    answer = b""
    with contextlib.suppress(ConnectionResetError):
        while piece := connection.recv(65536):
            answer += piece
    return answer


def answer_to(ip: str, port: int, data: bytes, *, finish: bool = False, timeout_s: float = CLOSE_S) -> bytes:
    """`send` and `until_closed` on a new connection."""
    with dial(ip, port) as connection:
        send(connection, data, finish=finish)
        return until_closed(connection, timeout_s)

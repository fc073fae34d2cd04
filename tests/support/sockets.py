"""Helpers that send raw bytes to an agent's ports."""

from __future__ import annotations

import contextlib
import socket

from tests.support.waiting import PATIENCE_S

CLOSE_S = 9.0
"""The time allowed for an agent to close a connection because of bad input. After 10 s it would time out anyway."""


def dial(ip: str, port: int, *, source: str = "") -> socket.socket:
    return socket.create_connection((ip, port), PATIENCE_S, (source, 0) if source else None)


def send(connection: socket.socket, data: bytes, *, finish: bool = False) -> None:
    """Send as much as the agent accepts. It may respond and close before the last byte or the `finish`."""
    with contextlib.suppress(ConnectionError):
        connection.sendall(data)
    if finish:
        with contextlib.suppress(OSError):  # not connected any more
            connection.shutdown(socket.SHUT_WR)


def until_closed(connection: socket.socket, timeout_s: float = CLOSE_S) -> bytes:
    """Read until the agent closes the connection, and return the data. Raises TimeoutError if it stays open."""
    connection.settimeout(timeout_s)
    answer = b""
    with contextlib.suppress(ConnectionResetError):
        while chunk := connection.recv(65536):
            answer += chunk
    return answer


def answer_to(ip: str, port: int, data: bytes, *, finish: bool = False, timeout_s: float = CLOSE_S) -> bytes:
    """Send data on a new connection, and return everything received until the agent closes it."""
    with dial(ip, port) as connection:
        send(connection, data, finish=finish)
        return until_closed(connection, timeout_s)

"""A log sink for the local syslog. Like those in `telemetry.sinks`, it accepts lines and never raises."""

from __future__ import annotations

import errno
import os
import socket
lazy from logging.handlers import SysLogHandler

from pyconsul_agent.primitives import patterns

SYSLOG_PATH = "/dev/log"
SYSLOG_TAG = "consul"
_SEVERITY_BY_LEVEL = {"TRACE": 7, "DEBUG": 7, "INFO": 6, "WARN": 4, "ERR": 3, "ERROR": 3}
_LEVEL_PATTERN = patterns.pattern(r'\[(TRACE|DEBUG|INFO|WARN|ERR|ERROR)\]\s+|"@level":"(\w+)"')


def facility_number(name: str) -> int | None:
    """Return the number of a facility such as `LOCAL0`, or None if there is no such facility."""
    return SysLogHandler.facility_names.get(name.lower())


class SyslogSink:
    """Sends each line to the local syslog, omitting the text before the level because syslog adds its own timestamp.

    It uses a datagram socket, or a stream socket if syslog provides one. Stream records end with a NUL byte, as in
    glibc. It never blocks, so lines are dropped if the socket is full. Raises OSError if syslog is unavailable, and
    ValueError for an unknown facility.
    """

    def __init__(self, facility: str, *, path: str = SYSLOG_PATH) -> None:
        if (number := facility_number(facility)) is None:
            raise ValueError(f"invalid syslog facility: {facility}")
        self.lost = 0
        self._facility = number
        self._path = path
        self._socket: socket.socket | None = None
        self._connect()

    def __call__(self, text: str) -> None:
        for line in text.splitlines():
            data = self._format_record(line)
            try:
                self._send(data)
            except OSError:
                self.lost += 1

    def close(self) -> None:
        """Close the socket."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _format_record(self, line: str) -> bytes:
        match = _LEVEL_PATTERN.search(line)
        severity = _SEVERITY_BY_LEVEL["INFO"]
        message = line.strip()
        if match is not None:
            severity = _SEVERITY_BY_LEVEL.get((match[1] or match[2]).upper(), severity)
            message = line[match.end() :] if match[1] else message
        return f"<{self._facility * 8 + severity}>{SYSLOG_TAG}[{os.getpid()}]: {message}".encode("utf-8", "replace")

    def _connect(self) -> None:
        try:
            self._socket = self._open_socket(socket.SOCK_DGRAM)
        except OSError as error:
            if error.errno != errno.EPROTOTYPE:
                raise
            self._socket = self._open_socket(socket.SOCK_STREAM)

    def _open_socket(self, kind: socket.SocketKind) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX, kind)
        sock.setblocking(False)
        try:
            sock.connect(self._path)
        except OSError:
            sock.close()
            raise
        return sock

    def _send(self, data: bytes) -> None:
        """Send a record, reconnecting at most once in case syslog has restarted."""
        if self._socket is None:
            self._connect()
        assert self._socket is not None
        try:
            self._write_record(self._socket, data)
        except BlockingIOError:
            raise
        except OSError:
            self.close()
            self._connect()
            self._write_record(self._socket, data)

    def _write_record(self, sock: socket.socket, data: bytes) -> None:
        """Write one record, or raise OSError.

        Close a stream after a partial write, which would corrupt the next record.
        """
        if sock.type == socket.SOCK_DGRAM:
            sock.send(data)
        elif sock.send(data + b"\0") <= len(data):
            self.close()
            raise BlockingIOError("record cut")

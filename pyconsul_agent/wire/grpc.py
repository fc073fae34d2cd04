"""gRPC on top of HTTP/2: messages in the body, status in the trailers."""

from __future__ import annotations

import enum
from urllib.parse import unquote_to_bytes

from pyconsul_agent.errors import DecodeError, RPCError

PREFIX_BYTES = 5
MESSAGE_BYTES_MAX = 4 * 1024 * 1024
"""The default message size limit of gRPC clients."""
STATUS_TEXT_MAX = 1024


class Status(enum.IntEnum):
    """The gRPC status codes. Other codes are passed through as integers."""

    OK = 0
    CANCELED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_STATUS_NAMES: dict[int, str] = {status: status.name.title().replace("_", "") for status in Status} | {Status.OK: "OK"}
"""The names as Go prints them."""


class GRPCError(RPCError):
    """A call that ended with a status other than OK."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"rpc error: code = {_STATUS_NAMES.get(status, f'Code({status})')} desc = {text}")
        self.status = status
        self.text = text


class NotOffered(RPCError):
    """Raised when none of the available servers supports gRPC."""


def encode_message(data: bytes) -> bytes:
    """Add the gRPC length prefix to a message."""
    return b"\0" + len(data).to_bytes(4, "big") + data


class MessageSplitter:
    """Splits an HTTP/2 body into gRPC messages. The stream is unusable after an error."""

    def __init__(self, bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()

    @property
    def buffered(self) -> int:
        """The number of buffered bytes that do not yet form a complete message."""
        return len(self._buffer)

    def feed(self, data: bytes) -> list[bytes]:
        """Consume bytes and return the completed messages. Raises GRPCError for a compressed or oversized message."""
        self._buffer += data
        messages = []
        while len(self._buffer) >= PREFIX_BYTES:
            length = int.from_bytes(self._buffer[1:PREFIX_BYTES], "big")
            if self._buffer[0]:
                raise GRPCError(Status.UNIMPLEMENTED, "grpc: Decompressor is not installed for grpc-encoding")
            if length > self.bytes_max:
                text = f"grpc: received message larger than max ({length} vs. {self.bytes_max})"
                raise GRPCError(Status.RESOURCE_EXHAUSTED, text)
            end = PREFIX_BYTES + length
            if len(self._buffer) < end:
                break
            messages.append(bytes(self._buffer[PREFIX_BYTES:end]))
            del self._buffer[:end]
        return messages


def encode_status_text(text: str) -> str:
    """Encode a `grpc-message` value: printable ASCII is kept, and other bytes become %XX."""
    return "".join(
        chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}"
        for byte in text.encode("utf-8", "surrogateescape")[:STATUS_TEXT_MAX]
    )


def decode_status(headers: dict[str, str]) -> tuple[int, str]:
    """Return the status code and message from trailers. Raises DecodeError if there is no status."""
    number = headers.get("grpc-status", "")
    if not (number.isascii() and number.isdigit() and len(number) < 6):
        raise DecodeError("no grpc-status")
    return int(number), unquote_to_bytes(headers.get("grpc-message", "")[:STATUS_TEXT_MAX]).decode("utf-8", "replace")

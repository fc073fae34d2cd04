"""The join token format, `PYC1-<role>-<base32>`, which encodes the CA's fingerprint, a secret and a checksum."""

from __future__ import annotations

import base64
import hashlib
import zlib

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record, field

FINGERPRINT_BYTES = 32
SECRET_BYTES = 24
CHECKSUM_BYTES = 4
BODY_CHARACTERS = (FINGERPRINT_BYTES + SECRET_BYTES + CHECKSUM_BYTES) * 8 // 5
ID_CHARACTERS = 12
QUOTE_CHARACTERS = "\"'"
"""Quotes to strip from a token. Docker's --env-file, among others, keeps the quotes around a value."""
TOKEN_PATTERN = patterns.pattern(r"(?s)PYC1-(server|client)-(.*)")
BODY_PATTERN = patterns.pattern(r"[a-z2-7]*")


class JoinToken(Record):
    """A parsed join token.

    `authority` is the CA's fingerprint in hex. Servers use the role that they have stored for the token, not `role`.
    """

    role: str
    authority: str
    secret: bytes = field(repr=False)

    def text(self) -> str:
        """Return the token in the text form that operators copy."""
        content = bytes.fromhex(self.authority) + self.secret
        checksum = zlib.crc32(self.role.encode() + content).to_bytes(CHECKSUM_BYTES)
        return f"PYC1-{self.role}-{base64.b32encode(content + checksum).decode().lower()}"


def parse_join_token(text: str) -> JoinToken:
    """Parse a join token. Raises DecodeError, which never quotes the input."""
    text = text.strip().strip(QUOTE_CHARACTERS).strip()
    if (match := TOKEN_PATTERN.fullmatch(text)) is None:
        raise DecodeError("the token does not begin with PYC1-server- or PYC1-client-")
    role, body = match.groups()
    if len(body) != BODY_CHARACTERS:
        raise DecodeError("the token is truncated" if len(body) < BODY_CHARACTERS else "the token is too long")
    if BODY_PATTERN.fullmatch(body):
        content = base64.b32decode(body.upper())[:-CHECKSUM_BYTES]
        token = JoinToken(role, content[:FINGERPRINT_BYTES].hex(), content[FINGERPRINT_BYTES:])
        if token.text() == text:
            return token
    raise DecodeError("the token contains a typo")


def secret_digest(secret: bytes) -> str:
    """Return the digest that servers store instead of the secret. Its first ID_CHARACTERS are the token's ID."""
    return hashlib.sha256(secret).hexdigest()

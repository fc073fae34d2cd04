"""The formats of encrypted gossip blocks, packets and streams. The caller supplies the AES-GCM implementation.

| unit   | layout |
|--------|--------|
| block  | version u8 (0 or 1), nonce 12, ciphertext, tag 16 |
| packet | [label header] block; associated data: the label |
| stream | `0a`, length of the block u32 big endian, block; associated data: those 5 bytes and the label |

Version 1 encrypts the bytes unchanged. Version 0 first pads them to a multiple of 16 (PKCS#7). Agents that speak
protocol 2 accept version 0 but never send it. `swim.keyring` manages the keys. Protocol: docs/internals/gossip.md,
section 5.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.gossip import MessageType
from pyconsul_agent.wire.gossip_packet import label_header, split_label

NONCE_LENGTH = 12
TAG_LENGTH = 16
PADDING_BLOCK = 16
OVERHEAD_BY_VERSION = {0: 1 + NONCE_LENGTH + TAG_LENGTH + PADDING_BLOCK, 1: 1 + NONCE_LENGTH + TAG_LENGTH}
"""The bytes that encryption adds, by version (for version 0, the maximum). This is also a block's minimum length."""
STREAM_HEADER_LENGTH = 5
STREAM_BLOCK_MAX = 20 * 1024 * 1024

NO_MATCHING_KEY_ERROR = "No installed keys could decrypt the message"
REMOTE_UNENCRYPTED_ERROR = "Encryption is configured but remote state is not encrypted"
REMOTE_ENCRYPTED_ERROR = "Remote state is encrypted and encryption is not configured"


class Cipher(Protocol):
    """AES-GCM with one key."""

    def seal(self, nonce: bytes, plaintext: bytes, aad: bytes) -> bytes:
        """Return the ciphertext and tag. `nonce` is 12 bytes and must never be reused with this key."""

    def open(self, nonce: bytes, ciphertext: bytes, aad: bytes) -> bytes | None:
        """Return the plaintext, or None if authentication fails."""


class StreamRefused(DecodeError):
    """A rejected stream. The peer receives `reason` in an error message."""


def seal_block(plaintext: bytes, cipher: Cipher, nonce: bytes, aad: bytes, version: int = 1) -> bytes:
    """Encrypt `plaintext` into a block."""
    assert len(nonce) == NONCE_LENGTH
    if version == 0:
        padding_length = PADDING_BLOCK - len(plaintext) % PADDING_BLOCK
        plaintext += bytes((padding_length,)) * padding_length
    return bytes((version,)) + nonce + cipher.seal(nonce, plaintext, aad)


def open_block(block: bytes, ciphers: Sequence[Cipher], aad: bytes) -> bytes:
    """Decrypt a block with the first key that works. Raises DecodeError."""
    if not block:
        raise DecodeError("cannot decrypt an empty payload")
    version = block[0]
    min_length = OVERHEAD_BY_VERSION.get(version)
    if min_length is None:
        raise DecodeError(f"unsupported encryption version {version}")
    if len(block) < min_length:
        raise DecodeError("payload is too small to decrypt")
    nonce, ciphertext = block[1 : 1 + NONCE_LENGTH], block[1 + NONCE_LENGTH :]
    for cipher in ciphers:
        plaintext = cipher.open(nonce, ciphertext, aad)
        if plaintext is not None:
            return _without_padding(plaintext) if version == 0 else plaintext
    raise DecodeError(NO_MATCHING_KEY_ERROR)


def _without_padding(plaintext: bytes) -> bytes:
    padding_length = plaintext[-1] if plaintext else 0
    if not 1 <= padding_length <= PADDING_BLOCK or padding_length > len(plaintext):
        raise DecodeError("bad padding")
    return plaintext[:-padding_length]


def seal_packet(payload: bytes, cipher: Cipher | None, nonce: bytes, label: bytes = b"", version: int = 1) -> bytes:
    """Return the datagram to send: the label header, then `payload`, which is encrypted if there is a cipher."""
    if cipher is not None:
        payload = seal_block(payload, cipher, nonce, label, version)
    return label_header(label) + payload if label else payload


def open_packet(data: bytes, ciphers: Sequence[Cipher], *, label: bytes = b"", verify_incoming: bool = True) -> bytes:
    """Strip a datagram's label and decrypt it. Raises DecodeError if the label differs, no key works, or it is empty.

    If keys are configured, an undecryptable datagram is treated as plaintext only if `verify_incoming` is false.
    """
    packet_label, payload = split_label(data)
    if packet_label != label:
        raise DecodeError("packet label does not match")
    if ciphers:
        try:
            payload = open_block(payload, ciphers, label)
        except DecodeError:
            if verify_incoming:
                raise
    if not payload:
        raise DecodeError("empty packet")
    return payload


def seal_stream(message: bytes, cipher: Cipher, nonce: bytes, label: bytes = b"", version: int = 1) -> bytes:
    """Encrypt a stream message. The label header is not included: the stream's opener sends it once, unencrypted."""
    length = len(message) + OVERHEAD_BY_VERSION[1]
    if version == 0:
        length += PADDING_BLOCK - len(message) % PADDING_BLOCK
    header = bytes((MessageType.ENCRYPT,)) + length.to_bytes(4, "big")
    return header + seal_block(message, cipher, nonce, header + label, version)


def stream_block_length(header: bytes) -> int:
    """Return the block length from its 5-byte header. Raises DecodeError above 20 MiB."""
    length = int.from_bytes(header[1:STREAM_HEADER_LENGTH], "big")
    if length > STREAM_BLOCK_MAX:
        raise DecodeError(f"Remote node state is larger than limit ({length})")
    return length


def open_stream_block(header: bytes, block: bytes, ciphers: Sequence[Cipher], label: bytes = b"") -> bytes:
    """Decrypt the message in a stream's block. Raises StreamRefused or DecodeError."""
    if not ciphers:
        raise StreamRefused(REMOTE_ENCRYPTED_ERROR)
    try:
        return open_block(block, ciphers, header + label)
    except DecodeError as error:
        raise StreamRefused(error.reason) from error

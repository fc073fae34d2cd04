"""A backup: a snapshot archive, encrypted whole with AES-256-GCM; and the file of its keys.

    header   MAGIC, 8 bytes that name the key, 16 random bytes
    block    a random nonce, BLOCK_BYTES of the archive (fewer in the last block alone), the tag

Each block authenticates the header and its own number, so none can be dropped, moved, or taken from another backup.
"""

from __future__ import annotations

import base64
import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.go.documents import text_of

KEY_FILE = "backup.key"
KEY_FILE_BYTES_MAX = 16 * 1024
MAGIC = b"pyconsul backup 1\n"
KEY_BYTES, KEY_ID_BYTES, RANDOM_BYTES, NONCE_BYTES, TAG_BYTES = 32, 8, 16, 12, 16
HEADER_BYTES = len(MAGIC) + KEY_ID_BYTES + RANDOM_BYTES
BLOCK_BYTES = 64 * 1024
DAMAGED = "it is cut short or damaged: copy it again, or take another backup"


def encode_keys(keys: Iterable[bytes]) -> bytes:
    """A key file: one key in base64 on each line, the newest first."""
    return b"".join(base64.b64encode(key) + b"\n" for key in keys)


def decode_keys(data: bytes) -> list[bytes]:
    """The keys of a key file. Raises DecodeError, which never quotes it."""
    try:
        keys = [base64.b64decode(line, validate=True) for line in text_of(data).split()]
    except (ValueError, DecodeError):
        keys = []
    if {len(key) for key in keys} != {KEY_BYTES}:
        raise DecodeError(f"the key file is damaged, or is no {KEY_FILE}: copy it again")
    return keys


def encrypted(archive: Iterable[bytes], key: bytes, token_bytes: Callable[[int], bytes]) -> Iterator[bytes]:
    """The backup of an archive, in pieces."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    cipher, header = AESGCM(key), MAGIC + _id_of(key) + token_bytes(RANDOM_BYTES)
    yield header
    for number, block in enumerate(_blocks(archive, itertools.repeat(BLOCK_BYTES))):
        nonce = token_bytes(NONCE_BYTES)
        yield nonce + cipher.encrypt(nonce, block, header + number.to_bytes(8))


def decrypted(backup: Iterable[bytes], keys: Sequence[bytes]) -> Iterator[bytes]:
    """The archive in a file that begins with MAGIC, in pieces. Raises DecodeError with the cause and the cure."""
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    blocks = _blocks(backup, itertools.chain([HEADER_BYTES], itertools.repeat(NONCE_BYTES + BLOCK_BYTES + TAG_BYTES)))
    if len(header := next(blocks)) < HEADER_BYTES:
        raise DecodeError(DAMAGED)
    if not keys:
        raise DecodeError(f"it is an encrypted backup: give its cluster's {KEY_FILE} with -backup-key-file")
    key = next((each for each in keys if header.startswith(MAGIC + _id_of(each))), None)
    if key is None:
        raise DecodeError(f"it was saved with another key: give the {KEY_FILE} of the server that saved it")
    cipher = AESGCM(key)
    for number, block in enumerate(blocks):
        try:
            yield cipher.decrypt(block[:NONCE_BYTES], block[NONCE_BYTES:], header + number.to_bytes(8))
        except (InvalidTag, ValueError):
            raise DecodeError(DAMAGED) from None


def _id_of(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()[:KEY_ID_BYTES]


def _blocks(pieces: Iterable[bytes], sizes: Iterator[int]) -> Iterator[bytes]:
    """Blocks of these sizes, and a last one that is shorter, if only empty."""
    buffer, size = bytearray(), next(sizes)
    for piece in pieces:
        buffer += piece
        while len(buffer) >= size:
            yield bytes(buffer[:size])
            del buffer[:size]
            size = next(sizes)
    yield bytes(buffer)

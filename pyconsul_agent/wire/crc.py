"""The two checksums of Go's libraries that `zlib` lacks. They run at about 10 MB/s, and only on files of Consul."""

from __future__ import annotations

from functools import cache

_ECMA_POLYNOMIAL = 0xC96C5795D7870F42
_CASTAGNOLI_POLYNOMIAL = 0x82F63B78


def crc64(data: bytes, previous: int = 0) -> int:
    """Compute Go's crc64.ECMA of `data`, continuing from `previous`.

    >>> hex(crc64(b"123456789"))
    '0x995dc9bbdf1939fa'
    """
    return _crc(data, previous, _ECMA_POLYNOMIAL, 64)


def crc32c(data: bytes, previous: int = 0) -> int:
    """Compute Go's crc32.Castagnoli of `data`, continuing from `previous`.

    >>> hex(crc32c(b"123456789"))
    '0xe3069283'
    """
    return _crc(data, previous, _CASTAGNOLI_POLYNOMIAL, 32)


def _crc(data: bytes, previous: int, polynomial: int, bits: int) -> int:
    table = _table(polynomial)
    mask = (1 << bits) - 1
    value = previous ^ mask
    for byte in data:
        value = table[(value ^ byte) & 0xFF] ^ value >> 8
    return value ^ mask


@cache
def _table(polynomial: int) -> tuple[int, ...]:
    table = []
    for byte in range(256):
        value = byte
        for _ in range(8):
            value = value >> 1 ^ polynomial if value & 1 else value >> 1
        table.append(value)
    return tuple(table)

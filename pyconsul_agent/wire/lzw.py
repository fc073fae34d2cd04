"""LZW as memberlist uses it: GIF flavor, least significant bit first, 8-bit literals, 9 to 12 bit codes.

A stream consists of a clear code (256), data codes and an end code (257), with the last byte padded with zero bits.
Code widths grow one code later than in TIFF. This is pure Python because no available library decodes this variant.
Protocol: docs/internals/gossip.md, section 4.

>>> compress(b"A").hex()
'00830404'
>>> decompress(bytes.fromhex('00830404'), 100)
b'A'
"""

from __future__ import annotations

from pyconsul_agent.errors import DecodeError

CLEAR, END = 256, 257
FIRST_WIDTH, LAST_WIDTH = 9, 12
FIRST_OVERFLOW = 1 << FIRST_WIDTH
LAST_CODE = (1 << LAST_WIDTH) - 1


def compress(data: bytes) -> bytes:
    """Compress `data` to the same bytes as Go's compress/lzw."""
    output = bytearray()
    bits = CLEAR
    bit_count = FIRST_WIDTH
    width = FIRST_WIDTH
    high = END
    overflow = FIRST_OVERFLOW
    table: dict[int, int] = {}  # (prefix code << 8 | next byte) -> code
    code = -1
    for byte in data:
        if code < 0:
            code = byte
            continue
        key = code << 8 | byte
        extended_code = table.get(key)
        if extended_code is not None:
            code = extended_code
            continue
        bits |= code << bit_count
        bit_count += width
        code = byte
        high += 1
        if high == overflow:
            width += 1
            overflow <<= 1
        if high == LAST_CODE:
            bits |= CLEAR << bit_count
            bit_count += width
            width = FIRST_WIDTH
            high = END
            overflow = FIRST_OVERFLOW
            table = {}
        else:
            table[key] = high
        while bit_count >= 8:
            output.append(bits & 0xFF)
            bits >>= 8
            bit_count -= 8
    if code >= 0:
        bits |= code << bit_count
        bit_count += width
        high += 1
        if high == overflow:
            width += 1
            overflow <<= 1
        if high == LAST_CODE:
            bits |= CLEAR << bit_count
            bit_count += width
            width = FIRST_WIDTH
    bits |= END << bit_count
    bit_count += width
    return bytes(output) + bits.to_bytes((bit_count + 7) // 8, "little")


def decompress(data: bytes, bytes_max: int) -> bytes:
    """Decompress `data`. Raises DecodeError for an invalid code, a missing end code, or output over `bytes_max`."""
    chunks: list[bytes] = []
    size = 0
    table: dict[int, bytes] = {}
    width = FIRST_WIDTH
    high = END
    overflow = FIRST_OVERFLOW
    previous_entry: bytes | None = None
    bits = 0
    bit_count = 0
    for byte in data:
        bits |= byte << bit_count
        bit_count += 8
        if bit_count < width:
            continue
        code = bits & ((1 << width) - 1)
        bits >>= width
        bit_count -= width
        if code == CLEAR:
            table = {}
            width = FIRST_WIDTH
            high = END
            overflow = FIRST_OVERFLOW
            previous_entry = None
            continue
        if code == END:
            return b"".join(chunks)
        text: bytes | None
        if code < CLEAR:
            text = _LITERALS[code]
        elif code != high or previous_entry is None:
            text = table.get(code)
        else:
            text = previous_entry + previous_entry[:1]
        if text is None:
            raise DecodeError(f"lzw: invalid code {code}")
        if previous_entry is not None:
            table[high] = previous_entry + text[:1]
        size += len(text)
        if size > bytes_max:
            raise DecodeError(f"lzw: more than {bytes_max} bytes of output")
        chunks.append(text)
        previous_entry = text
        high += 1
        if high >= overflow:
            if width == LAST_WIDTH:
                previous_entry = None
                high -= 1
            else:
                width += 1
                overflow <<= 1
    raise DecodeError("lzw: truncated input")


_LITERALS = [bytes((value,)) for value in range(CLEAR)]

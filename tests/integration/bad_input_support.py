"""What test_bad_input.py shares with other tests."""

from __future__ import annotations

import struct

RSS_GROWTH_MAX = 32 * 1024 * 1024

LZW_BOMB_INNER = b"\x09\x82\xa4Algo\x00\xa3Buf"


def lzw_bomb(size: int) -> bytes:
    """LZW (LSB, 8 bits) of `size` zero bytes as memberlist wraps it."""
    codes, width, next_code, bits, count = [256], 9, 258, 0, 0
    out = bytearray()

    def put(code: int) -> None:
        nonlocal bits, count
        bits |= code << count
        count += width
        while count >= 8:
            out.append(bits & 255)
            bits >>= 8
            count -= 8

    put(codes[0])
    put(0)
    done, length = 1, 2
    while done < size:
        put(next_code if next_code < 4096 else 0)
        done += length
        length += 1
        next_code += 1
        if next_code + 1 > (1 << width) and width < 12:
            width += 1
        if next_code >= 4095:
            put(256)
            width, next_code, length = 9, 258, 2
            put(0)
            done += 1
    put(257)
    if count:
        out.append(bits & 255)
    body = bytes(out)
    return LZW_BOMB_INNER + b"\xc6" + struct.pack(">I", len(body)) + body

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.msgpack_scanner import DEPTH_MAX, SHORT_BYTES_MAX, ValueScanner

SCALARS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(max_size=300)
VALUES = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(max_size=40), inner, max_size=20)
)


def scan_value_end(buffer, start=0, **limits):
    scanner = ValueScanner(**({"bytes_max": 1 << 20} | limits))
    scanner.begin(start)
    return scanner.end(buffer)


@pytest.mark.heavy
@given(VALUES, st.binary(max_size=40), st.integers(0, 3))
def test_scanner_finds_value_end(value, rest, start):
    data = bytes(start) + msgpack.pack(value)
    assert scan_value_end(data + rest, start) == len(data)


@pytest.mark.heavy
@given(VALUES)
def test_scanner_finds_end_of_bytewise_input(value):
    data = msgpack.pack(value)
    scanner = ValueScanner(1 << 20)
    scanner.begin(0)
    assert [scanner.end(data[:size]) for size in range(len(data) + 1)] == [None] * len(data) + [len(data)]


@given(st.lists(st.binary(max_size=40), max_size=20))
def test_byte_and_value_limits_are_exact(items):
    data = msgpack.pack(items)
    assert scan_value_end(data, bytes_max=len(data), items_max=1 + len(items)) == len(data)
    with pytest.raises(DecodeError, match="exceeds"):
        scan_value_end(data, bytes_max=len(data) - 1)
    with pytest.raises(DecodeError, match="values"):
        scan_value_end(data, items_max=len(items))


def test_depth_is_limited():
    long = msgpack.pack(bytes(SHORT_BYTES_MAX))
    assert scan_value_end(b"\x91" * DEPTH_MAX + long) == DEPTH_MAX + len(long)
    for deep in (b"\x91" * (DEPTH_MAX + 1) + long, b"\x91" * (DEPTH_MAX + 1), b"\x91" * 1025 + b"\x01"):
        with pytest.raises(DecodeError, match=f"nested deeper than {DEPTH_MAX}"):
            scan_value_end(deep)


@pytest.mark.heavy
@given(st.lists(VALUES, min_size=1, max_size=5), st.integers(1, 200))
def test_scanner_frames_fragmented_stream(values, step):
    data, scanner, end_offsets = b"".join(map(msgpack.pack, values)), ValueScanner(1 << 20), []
    for size in range(0, len(data) + step, step):
        while (end := scanner.end(data[:size])) is not None:
            end_offsets.append(end)
            scanner.begin(end)
    assert end_offsets == list(accumulate(len(msgpack.pack(value)) for value in values))

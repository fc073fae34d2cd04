"""msgspec and the general codec give the same result for every message."""

import random
import tracemalloc
import typing
from collections.abc import Mapping

import msgpack as library
import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs import methods, requests
from pyconsul_agent.structs.base import Duration, Float32, GoStruct, GoTime, wire
from pyconsul_agent.structs.catalog import ConnectProxyConfig, Node, ServiceConnect, ServiceDefinition
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire import msgpack, sliced
from pyconsul_agent.wire.go.compiled import field_types
from pyconsul_agent.wire.typed_decoding import typed_decoder
from pyconsul_agent.wire.unknown_fields import build_noting_unknown, decode_noting_unknown

DISCOVERY = [
    requests.IndexedCheckServiceNodes,
    requests.IndexedDirEntries,
    requests.IndexedHealthChecks,
    requests.IndexedNodeDump,
    requests.IndexedNodeServices,
    requests.IndexedNodesWithGateways,
    requests.IndexedServiceNodes,
    requests.IndexedServices,
    requests.KeyRequest,
    requests.ServiceSpecificRequest,
]
FORMS = list(dict.fromkeys(form for method in methods.METHODS.values() for form in (method.request, method.reply)))
INTEGERS = [0, 1, -1, 200, 2**32, -(2**63), 2**64 - 1]
SCALARS = {
    str: ["", "web", "é" * 20, "x" * 300],
    bytes: [b"", b"key", "é".encode() * 20, b"\xc0", b"\xff" * 300],
    int: INTEGERS,
    Duration: INTEGERS,
    GoTime: [GoTime(), GoTime(1614834367, 89, 60)],
    bool: [False, True],
    float: [0.0, 0.1],
    Float32: [0.0, 0.5],
    typing.Any: [None, "http", 1, 1.0, True, [1, {"a": ["b"]}]],
}
UNUSUAL = [None, True, 1.0, "", "\udcff", "\udced\udca0\udc80", b"bin", [], [None], {}, {1: 2}, {(1,): 2}, {b"k": 1}]
UNUSUAL += [*INTEGERS, library.ExtType(5, b"x"), library.Timestamp(1), library.Timestamp(2**62)]


def sample(hint, draw):
    """Return a random, ordinary value of this type."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if hint in SCALARS:
        return draw.choice(SCALARS[hint])
    if is_record(hint):
        field_names = [field.name for field in fields(hint) if field.metadata["wire"] and draw.random() < 0.7]
        return hint(**{name: sample(field_types(hint)[name], draw) for name in field_names})
    if origin in (tuple, list):
        return origin(sample(arguments[0], draw) for _ in range(draw.randrange(3)))
    if origin in (Mapping, dict):
        return {sample(str, draw): sample(arguments[1], draw) for _ in range(draw.randrange(3))}
    return None if arguments[0] is ServiceDefinition or draw.random() < 0.1 else sample(arguments[0], draw)


def iter_slots(value):
    """Yield (container, key) for each nested value, and for a new key in each map."""
    if type(value) is dict:
        yield value, "Unknown"
    for key in value if type(value) is dict else range(len(value)) if type(value) is list else ():
        yield value, key
        yield from iter_slots(value[key])


def message_variants(data, draw):
    """Yield a message, copies with damaged bytes, and copies with one unusual value."""
    offset = draw.randrange(len(data))
    yield from (data, data[:offset], data + b"\0", data[:offset] + draw.randbytes(1) + data[offset + 1 :])
    for _ in range(6):
        holder = [library.unpackb(data, unicode_errors="surrogateescape")]
        container, key = draw.choice(list(iter_slots(holder)))
        container[key] = draw.choice(UNUSUAL)
        yield library.packb(holder[0], unicode_errors="surrogateescape")


def outcome(decode):
    """Return the value with its `repr`, which tells 1 from 1.0 and True, or the error."""
    try:
        value = decode()
    except DecodeError as error:
        return str(error)
    except RecursionError:
        return "too deep"
    return value, repr(value)


def assert_decoders_agree(form, data):
    lenient = outcome(lambda: msgpack.build(form, msgpack.unpack(data)))
    assert outcome(lambda: msgpack.decode(form, data)) == lenient, (form, data.hex())
    if is_record(form):
        noted = outcome(lambda: build_noting_unknown(form, msgpack.unpack(data)))
        assert outcome(lambda: decode_noting_unknown(form, data)) == noted, (form, data.hex())


@pytest.mark.parametrize("seed", range(8))
def test_decoders_agree_on_requests_and_replies(seed):
    draw = random.Random(seed)
    for form in filter(typed_decoder, FORMS):
        for data in message_variants(msgpack.encode(sample(form, draw)), draw):
            assert_decoders_agree(form, data)


@pytest.mark.parametrize("seed", range(8))
def test_encoders_agree_on_requests_and_replies(seed):
    draw = random.Random(seed)
    for form in FORMS:
        value = sample(form, draw)
        assert msgpack.encode_rows(value) == msgpack.encode(value) == msgpack.pack(msgpack.to_plain(value)), form


def test_encoders_agree_at_the_limits_of_each_format():
    sizes = [0, 15, 16, 31, 32, 255, 256, 65535, 65536]
    strings = [unit * size for unit in ("x", "é", "\udcff", b"\xff") for size in sizes]
    numbers = [sign * 2**bits + step for sign in (1, -1) for bits in (5, 7, 8, 15, 16, 31, 32) for step in (-1, 0)]
    values = [(Node(node=text, meta={"key": text}), {text: 1}, ("tag", text)) for text in strings]
    values += [(["a"] * size, {str(key): "" for key in range(size)}) for size in sizes]
    for value in (*values, numbers):
        assert msgpack.encode_rows(value) == msgpack.encode(value) == msgpack.pack(msgpack.to_plain(value))


def test_decoders_agree_on_every_form_of_bytes():
    values = [library.packb(value, unicode_errors="surrogateescape") for value in UNUSUAL]
    values += [library.packb("\udcc0" * size, unicode_errors="surrogateescape") for size in (1, 31, 32, 256, 65536)]
    values += [bytes([first]) + rest for first in range(256) for rest in (b"", b"\x01\xff", b"\x00\x01\xff")]
    for value in values:
        for field in (b"\xa3Key", b"\xa5Value"):
            assert_decoders_agree(DirEntry, b"\x81" + field + value)


def test_decoders_agree_on_free_form_values():
    for value in UNUSUAL:
        proxy = {"Upstreams": [{"Config": {"key": [value]}}]}
        data = library.packb({"Nodes": [{"Service": {"Proxy": proxy}}]}, unicode_errors="surrogateescape")
        assert_decoders_agree(requests.IndexedCheckServiceNodes, data)


@pytest.mark.parametrize("depth", [1, 40, 700, 100_000])
def test_decoders_agree_on_deep_nesting(depth):
    for field in (b"\xa6Config", b"\xa7Unknown"):
        assert_decoders_agree(ConnectProxyConfig, b"\x81" + field + b"\x81\xa1k" + b"\x91" * depth + b"\x01")
    assert_decoders_agree(ServiceConnect, b"\x81\xaeSidecarService\x81\xa7Connect" * depth + b"\xc0")


def test_nil_decodes_to_the_default_of_an_optional_field():
    class Limits(GoStruct):
        rate: int | None = wire("Rate", default=5)

    assert msgpack.decode(Limits, msgpack.pack({"Rate": None})).rate == 5


def test_declared_length_allocates_no_memory():
    typed_decoder(requests.IndexedKeyList)
    tracemalloc.start()
    try:
        with pytest.raises(DecodeError):
            msgpack.decode(requests.IndexedKeyList, b"\x81\xa4Keys\xdd\x00\xff\xff\xff")
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("form", DISCOVERY)
def test_discovery_messages_do_not_need_the_lenient_decoder(form, monkeypatch):
    messages = [msgpack.encode(sample(form, random.Random(seed))) for seed in range(20)]
    expected = [msgpack.build(form, msgpack.unpack(data)) for data in messages]
    monkeypatch.delattr(msgpack, "unpack")
    monkeypatch.setattr(sliced, "LARGE_BYTES", 0)
    monkeypatch.setattr(sliced, "SLICE_BYTES", 1000)
    assert [msgpack.decode(form, data) for data in messages] == expected
    assert [run_steps(sliced.decode_in_steps(form, data)) for data in messages] == expected

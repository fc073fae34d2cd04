"""JSON as Go writes it: facts, and the shortcut against the pure one."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.structs.base import Duration, GoTime
from pyconsul_agent.structs.catalog import NodeService, Weights
from pyconsul_agent.structs.health import HealthCheckDefinition
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson import Ordered, encode

texts = st.text(alphabet=st.characters(exclude_categories=()), max_size=20)
numbers = st.integers(-(1 << 63), (1 << 64) - 1) | st.floats(allow_nan=False, allow_infinity=False)
values = st.recursive(
    st.none() | st.booleans() | numbers | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4),
    max_leaves=15,
)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "null"),
        (True, "true"),
        (1.0, "1"),
        (-0.0, "-0"),
        (0.1, "0.1"),
        (1e-5, "0.00001"),
        (1e-7, "1e-7"),
        (1e20, "100000000000000000000"),
        (1e21, "1e+21"),
        (1.5e300, "1.5e+300"),
        (123456789.125, "123456789.125"),
        ("<&>", r'"\u003c\u0026\u003e"'),
        ("\u2028\u2029", r'"\u2028\u2029"'),
        ("é\U0001f600", '"é\U0001f600"'),
        ("a\udcffb", '"a\ufffdb"'),
        ('"\\\n', r'"\"\\\n"'),
        (b"", '""'),
        (b"\x00\xff", '"AP8="'),
        ([], "[]"),
        ((), "[]"),
        ({}, "{}"),
        ({"b": 1, "a": 2, "é": 3, "Z": 4}, '{"Z":4,"a":2,"b":1,"é":3}'),
        (Ordered(b=1, a=2), '{"b":1,"a":2}'),
        (GoTime(), '"0001-01-01T00:00:00Z"'),
        (GoTime(1_700_000_000, 120_000_000), '"2023-11-14T22:13:20.12Z"'),
    ],
)
def test_encoding_matches_go(value, text):
    assert encode(value).decode() == text


@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf")])
def test_nonfinite_numbers_are_rejected(value):
    with pytest.raises(ValueError, match="json: unsupported value"):
        encode(value)


def test_unknown_types_are_refused():
    with pytest.raises(TypeError):
        encode(object())


def test_fields_keep_order_and_omit_empty_optionals():
    assert encode(DirEntry(key=b"a\xff", value=None)).decode() == (
        '{"LockIndex":0,"Key":"a\ufffd","Flags":0,"Value":null,"CreateIndex":0,"ModifyIndex":0}'
    )
    service = NodeService(id="i", service="s", weights=Weights(passing=1, warning=1))
    document = json.loads(encode(service))
    assert list(document)[:4] == ["ID", "Service", "Tags", "Address"]
    assert "Port" not in document
    assert document["Proxy"] == {"Mode": "", "MeshGateway": {}, "Expose": {}}


def test_durations_are_numbers_except_in_check_definitions():
    assert encode(HealthCheckDefinition(interval=Duration(10_000_000_000))) == b'{"Interval":"10s"}'


def test_pretty_format_matches_go():
    assert encode(Ordered(a=[1, {}], b=[], c=Ordered(d="x:{,")), pretty=True).decode() == (
        '{\n    "a": [\n        1,\n        {}\n    ],\n    "b": [],\n    "c": {\n        "d": "x:{,"\n    }\n}\n'
    )


@pytest.mark.gate
@given(st.floats(allow_nan=False, allow_infinity=False))
def test_encoder_writes_every_float_as_go_formats_it(number):
    assert encode([number]).decode() == f"[{gojson._format_float(number)}]"


plain_texts = st.text(max_size=20)
plain_values = st.recursive(
    st.none() | st.booleans() | numbers.map(float) | plain_texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(plain_texts, inner, max_size=4),
    max_leaves=15,
)


@pytest.mark.gate
@given(plain_values, st.booleans())
def test_encoding_round_trips(value, pretty):
    assert json.loads(encode(value, pretty=pretty), parse_int=float) == value


@pytest.mark.gate
@given(values)
def test_output_cannot_close_script_element(value):
    assert not set(encode(value)) & set(b"<>&")

"""Filter expressions: what they accept, what their errors say, and that none costs much."""

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.errors import RPCError
from pyconsul_agent.query.bexpr.expression import (
    COMPARISONS_MAX,
    EXPRESSION_CHARACTERS_MAX,
    FilterError,
    FilterSyntaxError,
    compile_filter,
    parse_filter,
)
from pyconsul_agent.query.bexpr.fields import fields_of
from pyconsul_agent.query.bexpr.grammar import And, Match, Not, Or
from pyconsul_agent.query.bexpr.unquote import unquote
from pyconsul_agent.server.endpoints.shared import filter_rows
from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, wire
from pyconsul_agent.structs.catalog import (
    ConnectProxyConfig,
    Node,
    NodeService,
    ServiceAddress,
    ServiceNode,
    Upstream,
    Weights,
)
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, NodeInfo
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire.go.gojson_reader import decode

VECTORS = Path(__file__).resolve().parents[3] / "conformance" / "vectors"
WEB = NodeService(
    id="web-1",
    service="web",
    tags=("v1", "prod"),
    meta={"zone": "a b", "ver": "2"},
    port=8080,
    weights=Weights(passing=10, warning=1),
    tagged_addresses={"lan": ServiceAddress(address="10.0.0.9", port=81)},
    proxy=ConnectProxyConfig(upstreams=(Upstream(destination_name="db"), Upstream(destination_name="mq"))),
    enable_tag_override=True,
)
BARE = NodeService(id="bare", service="bare")
CHECKS = (HealthCheck(check_id="a", status="passing"), HealthCheck(check_id="b", status="critical"))
INSTANCE = CheckServiceNode(node=Node(node="n1", meta={"os": "linux"}), service=WEB, checks=CHECKS)


def matches_filter(text, row):
    return bool(compile_filter(text, type(row)).select([row]))


def problem(text, form=NodeService):
    with pytest.raises(FilterError) as error:
        compile_filter(text, form)
    return str(error.value)


@pytest.mark.parametrize(
    ("text", "tree"),
    [
        ("a == 1", Match(("a",), "Equal", "1")),
        ('a["x y"].b != `z`', Match(("a", "x y", "b"), "Not Equal", "z")),
        ("a.b in c", Match(("c",), "In", "a.b")),
        ("c not contains -1.50", Match(("c",), "Not In", "-1.50")),
        ("\tnot\n(a is not empty)", Not(Match(("a",), "Is Not Empty", None))),
        ("not not a is empty", Match(("a",), "Is Empty", None)),
        ("not is empty", Match(("not",), "Is Empty", None)),
        ('a matches "\\x5eb"', Match(("a",), "Matches", "^b")),
    ],
)
def test_expression_parses_to_tree(text, tree):
    assert parse_filter(text) == tree


def test_and_binds_tighter_than_or():
    a, b, c = (Match((name,), "Is Empty", None) for name in "abc")
    assert parse_filter("a is empty or b is empty and c is empty") == Or((a, And((b, c))))
    assert parse_filter("(a is empty or b is empty) and c is empty") == And((Or((a, b)), c))
    assert parse_filter("((a is empty))") == a


@pytest.mark.parametrize(
    "text",
    [
        "Port == 8080", 'Port == "0x1F90"', "Port == `0b1111110010000`",
        'Port == "017620"', 'Port == "8_0_80"', "Port != 80",
        "v1 in Tags", '"prod" in Tags', "Tags contains v1", "v2 not in Tags", "Tags is not empty",
        "Meta.ver == 2", 'Meta["zone"] == "a b"', "Meta[ `zone` ] contains b", "ver in Meta", "nope not in Meta",
        "Meta.nope != 1", "Meta.nope matches whatever", "not Meta.nope == 1",
        "Service matches `^w.b$`", 'Service not matches "^x"', "eb in Service", "Weights.Passing == 10",
        "EnableTagOverride == true", "EnableTagOverride == T",
        "TaggedAddresses.lan.Port == 81", "lan in TaggedAddresses",
        "Proxy.Upstreams.DestinationName == mq", "Proxy.Upstreams.DestinationName != mq",
        "Proxy.Upstreams is not empty",
        "Connect.Native == false", "(Port == 1 or Port == 8080) and not Service == db",
    ],
)  # fmt: skip
def test_filter_matches_service(text):
    assert matches_filter(text, WEB)


@pytest.mark.parametrize(
    "text",
    [
        "Port == 80", "v2 in Tags", "Meta.nope == 1", "1 in Meta.nope", "Tags is empty", "Proxy.Upstreams is empty",
        "Proxy.Upstreams.DestinationName == x", 'Service matches "^eb"', "TaggedAddresses.wan.Port == 81",
        "EnableTagOverride != 1", "Port == 8080 and Service == db",
    ],
)  # fmt: skip
def test_filter_excludes_service(text):
    assert not matches_filter(text, WEB)


def test_missing_value_is_empty_and_never_equal():
    assert matches_filter("Tags is empty", BARE)
    assert matches_filter("Meta is empty", BARE)
    assert matches_filter("v1 not in Tags", BARE)
    assert not matches_filter("v1 in Tags", BARE)
    assert not matches_filter("Weights.Passing == 1", BARE)
    assert matches_filter("Weights.Passing != 1", BARE)
    # no item of an absent list passes anything
    assert not matches_filter("Proxy.Upstreams.DestinationName != x", BARE)


def test_list_matches_if_any_item_does():
    assert matches_filter("Checks.Status == critical", INSTANCE)
    assert matches_filter("Checks.Status != critical", INSTANCE)
    assert not matches_filter("not Checks.Status != critical", INSTANCE)
    assert matches_filter("Node.Meta.os == linux and v1 in Service.Tags", INSTANCE)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("Bogus == 1", 'Selector "Bogus" is not valid'),
        ("port == 80", 'Selector "port" is not valid'),
        ("Meta.a.b == 1", 'Selector "Meta.a.b" is not valid'),
        ("Tags.x == 1", 'Selector "Tags.x" is not valid'),
        ("Proxy == 1", 'Invalid match operator "Equal" for selector "Proxy"'),
        ("Port is not empty", 'Invalid match operator "Is Not Empty" for selector "Port"'),
        ("Port matches 1", 'Invalid match operator "Matches" for selector "Port"'),
        ("Checks == 1", 'Selector "Checks" is not valid'),
        (
            "Port == abc",
            'Failed to coerce value "abc" for selector "Port": strconv.ParseInt: parsing "abc": invalid syntax',
        ),
        (
            "Port == 9223372036854775808",
            'Failed to coerce value "9223372036854775808" for selector "Port": '
            'strconv.ParseInt: parsing "9223372036854775808": value out of range',
        ),
        ("Port == 08", '1:10 (9): rule "number": Invalid number literal'),
        (
            'Port == "08"',
            'Failed to coerce value "08" for selector "Port": strconv.ParseInt: parsing "08": invalid syntax',
        ),
        (
            "EnableTagOverride == yes",
            'Failed to coerce value "yes" for selector "EnableTagOverride": '
            'strconv.ParseBool: parsing "yes": invalid syntax',
        ),
        ('ID matches "["', 'Failed to compile regular expression "[": error parsing regexp: missing closing ]: `[`'),
        ("Service == x y", '1:14 (13): no match found, expected: "and", "or", [ \\t\\r\\n] or EOF'),
        ("(ID == x", '1:9 (8): rule "grouping": Unmatched parentheses'),
        ('ID == "x', '1:9 (8): rule "string": Unterminated string literal'),
        ('ID == "\\q"', '1:7 (6): rule "string": invalid syntax'),
        ("ID == 1x", '1:8 (7): rule "number": Invalid number literal'),
        ("Meta[1] == 1", '1:6 (5): rule "index": Invalid index'),
        ('Meta["a" == 1', '1:10 (9): rule "index": Unclosed index expression'),
        ("x in 1", '1:6 (5): rule "match": Invalid selector'),
        (
            "\n\nID ?",
            '3:4 (5): no match found, expected: "!=", "==", "contains", "in", "is", "matches", "not" or [ \\t\\r\\n]',
        ),
        ("é", '1:1 (0): no match found, expected: "(", "-", "0", "\\"", "`", "not", [ \\t\\r\\n], [1-9] or [a-zA-Z]'),
        ('ID == "é', '1:9 (9): rule "string": Unterminated string literal'),
        ("\udcff", "1:1 (0): invalid encoding"),
    ],
)  # fmt: skip
def test_errors_match_go_bexpr(text, words):
    assert problem(text) == words


def test_results_match_consul_recording():
    recording = json.loads((VECTORS / "filter" / "cases.json").read_text())
    rows = [decode(ServiceNode, row) for row in recording["rows"]]

    def answer(text):
        try:
            return [row.service_id for row in compile_filter(text, ServiceNode).select(rows)]
        except FilterError as error:
            return str(error)

    mismatches = [case for case in recording["cases"] if answer(case["filter"]) != case["is"]]
    assert not mismatches, mismatches[:5]
    assert len(recording["cases"]) > 400


def test_indexes_and_hidden_fields_are_not_selectable():
    hidden_selectors = {
        ServiceNode: ["CreateIndex", "ModifyIndex", "ServiceConnect.SidecarService", "ServiceProxy.Config"],
        HealthCheck: ["Definition", "CreateIndex"],
        NodeService: ["LocallyRegisteredAsSidecar", "Proxy.Upstreams.IngressHosts", "Proxy.Upstreams.Config"],
    }
    for form, selectors in hidden_selectors.items():
        for selector in selectors:
            assert problem(f"{selector} == 1", form) == f'Selector "{selector}" is not valid'


def test_row_types_expose_typed_filter_fields():
    for form in (Node, ServiceNode, NodeService, HealthCheck, CheckServiceNode, NodeInfo):
        assert len(fields_of(form)) >= 3
    assert {name: field.kind for name, field in fields_of(HealthCheck).items()} == {
        "Node": "text", "CheckID": "text", "Name": "text", "Status": "text", "Notes": "text", "Output": "text",
        "ServiceID": "text", "ServiceName": "text", "ServiceTags": "list", "Type": "text", "Interval": "text",
        "Timeout": "text", "ExposedPort": "integer", "PeerName": "text",
    }  # fmt: skip


class Intention(GoStruct):
    """Of the types that rows elsewhere have."""

    created_at: GoTime = wire("CreatedAt", default=GoTime())
    seen_at: GoTime = wire("SeenAt", default=GoTime())
    source_name: str = wire("SourceName", default="")
    precedence: int = wire("Precedence", default=0)
    wait: Duration = wire("Wait", default=Duration(0))
    hash: bytes | None = wire("Hash", default=None)
    anything: Any = wire("Anything", default=None)
    of_lists: Mapping[str, tuple[str, ...] | None] | None = wire("OfLists", default=None)
    of_anything: Mapping[str, Any] | None = wire("OfAnything", default=None)


def test_selectors_derive_from_annotations():
    selectable = fields_of(Intention)
    assert {name: field.kind for name, field in selectable.items()} == {
        "SourceName": "text", "Precedence": "integer", "Wait": "integer", "OfLists": "map", "OfAnything": "map",
    }  # fmt: skip
    assert selectable["OfLists"].inner[""].kind == "list"
    assert not selectable["OfAnything"].inner
    row = Intention(of_lists={"a": ("x",), "b": None}, precedence=9)
    assert matches_filter("x in OfLists.a and Precedence == 9", row)
    assert not matches_filter("OfLists.b is not empty", row)


@pytest.mark.parametrize(
    ("quoted", "text"),
    [
        ('"a\\tb\\"\\\\"', 'a\tb"\\'), ("`a\\t\r`", "a\\t"), ('"\\xc3\\xa9\\303\\251\\u00e9\\U0001F600"', "ééé😀"),
        ('"\\xff"', "\udcff"), ('""', ""),
    ],
)  # fmt: skip
def test_quoted_strings_are_parsed(quoted, text):
    assert unquote(quoted) == text


@pytest.mark.parametrize(
    "quoted", ['"\\q"', '"\\\'"', '"\\400"', '"\\ud800"', '"\\U00110000"', '"\\x4"', '"a\nb"', '"\\"']
)
def test_invalid_quoted_strings_are_rejected(quoted):
    with pytest.raises(ValueError, match="invalid syntax"):
        unquote(quoted)


def test_length_depth_and_comparisons_are_bounded():
    assert "longer than" in problem("ID == " + "a" * EXPRESSION_CHARACTERS_MAX)
    longest_filter = " or ".join(["a==1"] * COMPARISONS_MAX)
    assert isinstance(parse_filter(longest_filter), Or)
    assert problem(f"{longest_filter} or a==1") == "Number of match expressions (257) exceeds the limit (256)"
    compile_filter("(" * 30 + "Port == 1" + ")" * 30, NodeService)
    for deep in ("(" * 2000, "not " * 900 + "ID == 1", "(" * 200 + "ID == 1" + ")" * 200):
        assert problem(deep) == "the expression is nested too deeply"


@pytest.mark.parametrize(
    "piece",
    ["a", "(", " ", "a.", "not ", "a in b and ", '"', "`", "a[`", "1", "-", "(a == 1 or ", "\udc80", "\n", "a in ("],
)
def test_long_invalid_input_is_rejected_quickly(piece):
    text = (piece * EXPRESSION_CHARACTERS_MAX)[:EXPRESSION_CHARACTERS_MAX]
    started_at = time.process_time()
    problem(text)
    assert time.process_time() - started_at < 1.0


def test_regexes_do_not_backtrack_catastrophically():
    assert not matches_filter('Output matches "(a+)+$"', HealthCheck(output="a" * 4096 + "!"))
    assert not matches_filter('Output matches "' + ".?" * 15 + "." * 10 + '#"', HealthCheck(output="fine " * 800))


def test_regexes_share_size_limit():
    assert "in total when expanded" in problem(" or ".join(f'ID matches "{n}a{{1000}}"' for n in range(5)))
    assert matches_filter(" or ".join(f'Output matches "^{n}$"' for n in range(150)), HealthCheck(output="149"))


def test_regex_searches_share_budget():
    slow = HealthCheck(output="x" * 4096)
    compiled = compile_filter('Output matches "a[ab]{999}c"', HealthCheck)
    with pytest.raises(ValueError, match="could take too long"):
        compiled.select([slow] * 20)
    assert compile_filter('Output matches "refused"', HealthCheck).select([slow] * 5000) == []
    # each answer has the whole budget again, and what people ask of many rows is far below it
    assert compiled.select([slow] * 10) == []
    rows = [HealthCheck(output=f"HTTP GET http://10.0.0.{n}: 200 OK Output: fine", check_id="x") for n in range(3000)]
    assert len(compile_filter('Output matches "GET .* 200 .*"', HealthCheck).select(rows)) == 3000


def test_filter_preserves_row_order():
    rows = [NodeService(id=str(number), port=number % 3) for number in range(9)]
    assert [row.id for row in run_steps(filter_rows("Port == 1", NodeService, rows))] == ["1", "4", "7"]
    assert run_steps(filter_rows("", NodeService, [])) is None
    assert run_steps(filter_rows("Port == 1", NodeService, [])) == ()
    with pytest.raises(RPCError) as error:
        run_steps(filter_rows("Bogus == 1", NodeService, []))
    assert str(error.value) == 'Failed to create boolean expression evaluator: Selector "Bogus" is not valid'


WORDS = st.sampled_from(
    ["Port", "Tags", "Meta", ".", "[", "]", '"', "`", "(", ")", " ", "==", "!=", " in ", " not ", "not ", " is ",
     "empty", " and ", " or ", " matches ", "contains", "1", "0", "-", "x", "\\", "é", "\udcff", "\n",
     "Meta.a == 1", "1 in Tags"]
)  # fmt: skip


@pytest.mark.heavy
@settings(max_examples=120, deadline=None)
@given(st.one_of(st.lists(WORDS, max_size=25).map("".join), st.text(max_size=60)))
def test_fuzzed_filter_raises_only_filter_error(text):
    try:
        compiled = compile_filter(text, NodeService)
    except FilterError as error:
        assert str(error)
        return
    assert len(compiled.select([WEB, BARE])) <= 2


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=40))
def test_syntax_errors_always_have_position(data):
    text = data.decode("utf-8", "surrogateescape")
    try:
        parse_filter(text)
    except FilterSyntaxError as error:
        assert all(line.split(":")[0].isdigit() for line in str(error).split("\n")) or "deep" in str(error)

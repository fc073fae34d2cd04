"""A real Consul and our parser give the same rows and the same error texts for drawn filter expressions.

They are valid ones, such that name what is not there, and such with some bytes changed. What Consul said is kept as
build/filter-cases.json, in the form of vectors/filter/cases.json.
"""

from __future__ import annotations

import json
import random
from typing import Any
from urllib.parse import quote

import pytest

from pyconsul_agent.query.bexpr.expression import compile_filter
from pyconsul_agent.structs.catalog import ServiceNode
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.support.agents import Agent
from tests.support.processes import ROOT
from tests.support.tiers import fresh_seeds
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

COUNT = 4000
PREFIX = "Failed to create boolean expression evaluator: "
SERVICE = "/v1/catalog/service/web"

REGISTRATIONS: list[dict[str, Any]] = [
    {
        "Node": "n1",
        "Address": "10.0.0.1",
        "TaggedAddresses": {"lan": "10.0.0.1", "wan": "1.1.1.1"},
        "NodeMeta": {"rack": "r1", "os": "linux"},
        "Service": {
            "ID": "web1",
            "Service": "web",
            "Tags": ["v1", "prod"],
            "Port": 80,
            "Meta": {"ver": "1"},
            "Weights": {"Passing": 10, "Warning": 1},
        },
    },
    {
        "Node": "n2",
        "Address": "10.0.0.2",
        "NodeMeta": {"rack": "r2", "os": "linux"},
        "Service": {"ID": "web2", "Service": "web", "Tags": ["v2"], "Port": 81, "Meta": {"ver": "2"}},
    },
    {
        "Node": "n3",
        "Address": "10.0.0.3",
        "Service": {
            "ID": "web3",
            "Service": "web",
            "Port": 82,
            "TaggedAddresses": {"lan": {"Address": "10.0.0.33", "Port": 5433}},
            "EnableTagOverride": True,
            "Proxy": {
                "DestinationServiceName": "db",
                "Upstreams": [{"DestinationName": "a", "LocalBindPort": 9}, {"DestinationName": "b"}],
                "Expose": {"Checks": True, "Paths": [{"Path": "/x"}]},
            },
        },
    },
]
SELECTORS = (
    "ServicePort", "ServiceTags", "NodeMeta", "NodeMeta.rack", 'NodeMeta["os"]', "NodeMeta.nope", "ServiceID", "Node",
    "ServiceMeta.ver", "ServiceTaggedAddresses.lan.Port", "ServiceTaggedAddresses.lan", "ServiceWeights.Passing",
    "ServiceEnableTagOverride", "ServiceProxy.Upstreams", "ServiceProxy.Upstreams.DestinationName",
    "ServiceProxy.Expose.Paths.Path", "ServiceProxy.Expose.Checks", "ServiceConnect.Native", "ServiceConnect", "Bogus",
    "TaggedAddresses.wan", "ServiceProxy.Upstreams.LocalBindPort", "ServiceProxy.Config", "CreateIndex", "ServiceKind",
    "ServiceProxy.MeshGateway.Mode", "NodeMeta[`rack`]", 'TaggedAddresses["x y"]',
)  # fmt: skip
VALUES = (
    "80", '"80"', "0x50", '"0x50"', '"0b1010000"', '"0120"', '"8_0"', "-1", "1.5", "007", "99999999999999999999", "v1",
    '"v1"', "`v1`", "web1", "r1", "true", '"t"', "T", "yes", '""', '"a\\nb"', '"\\q"', '"\\x76\\x31"', '"\\u0076\\061"',
    '"\\400"', "linux", "a.b", '"^web[12]$"', '"["', '"(a"', '"a{2,1}"', '"web.*"', "prod", '"+80"', '"é"', '""x', "1x",
    '"\\"', "`a`b", "`a)`", "`\\q`",
    "`[z-a]`", "`a\\`", "`*`", "`a**`", "`+?`", "`a{3,2}`", "`(`", '"/x"', '"\\U00110000"',
)  # fmt: skip
"""None whose treatment depends on the release of Go that Consul was built with, as `(?<x>a)` does."""
OPERATORS = (
    " == ", " != ", "==", "!=", " contains ", " not contains ", " matches ", " not matches ", " is ", "  ==\t", " > ",
    " in ",
)  # fmt: skip


class ExpressionGenerator:
    """Expressions of a seed."""

    def __init__(self, seed: int) -> None:
        self._draw = random.Random(seed)

    def text(self) -> bytes:
        """One more: mostly as drawn, else with a byte or two changed."""
        out = bytearray(self._expression(3).encode())
        for _ in range(self._draw.choice((0, 0, 0, 0, 0, 1, 1, 2))):
            position, other = self._draw.randrange(len(out) + 1), self._draw.randrange(len(out) + 1)
            change = self._draw.randrange(3)
            if change == 0:
                del out[position : position + 1]
            elif change == 1:
                out.insert(position, self._draw.choice(b' ()"`.[]=!nota10x\n\t\\\xff\xc3'))
            else:
                out[position:position] = out[min(position, other) : max(position, other)][:12]
        return bytes(out)

    def _expression(self, depth: int) -> str:
        kind = self._draw.random()
        if depth <= 0 or kind < 0.45:
            return self._comparison()
        inner = self._expression(depth - 1)
        if kind < 0.65:
            return inner + self._draw.choice((" and ", " or ", " and\n", " orr ")) + self._expression(depth - 1)
        if kind < 0.75:
            return "not " + inner
        if kind < 0.95:
            return f"({self._draw.choice(('', ' '))}{inner}{self._draw.choice(('', ' '))})"
        return self._draw.choice(("(", "not ", "")) + inner + self._draw.choice(("", ")", " ", " x"))

    def _comparison(self) -> str:
        kind, pick = self._draw.random(), self._draw.choice
        if kind < 0.55:
            return pick(SELECTORS) + pick(OPERATORS) + pick(VALUES)
        if kind < 0.75:
            return pick(VALUES) + pick((" in ", " not in ", " in ", " not  in ")) + pick(SELECTORS)
        if kind < 0.95:
            return pick(SELECTORS) + pick((" is empty", " is not empty", " is empty", " is  not"))
        return pick(SELECTORS)


def filter_locally(rows: list[ServiceNode], text: str) -> list[str] | str:
    """The IDs that pass our own parser, or its error."""
    try:
        return [row.service_id for row in compile_filter(text, ServiceNode).select(rows)]
    except ValueError as error:
        return str(error)


def filter_with_consul(agent: Agent, text: bytes) -> list[str] | str:
    """The IDs that pass, or the error."""
    status, body = agent.ask("GET", f"{SERVICE}?filter={quote(text)}")
    if status == 200:
        return [row["ServiceID"] for row in json.loads(body)]
    return body.decode("utf-8", "surrogateescape").removeprefix(PREFIX)


@pytest.mark.parametrize("seed", fresh_seeds(1))
def test_filter_results_and_errors_match_consul(seed, start, real, net):
    agent = start(real, "real", f"{net}.1", "-server", "-bootstrap")
    wait_for(
        lambda: all(agent.send("/v1/catalog/register", registration) is True for registration in REGISTRATIONS),
        "a leader",
    )
    service_rows, generator = agent.get(SERVICE), ExpressionGenerator(seed)
    texts = [raw for _ in range(COUNT) if (raw := generator.text())]
    consul_results = {raw.decode("utf-8", "surrogateescape"): filter_with_consul(agent, raw) for raw in texts}
    lines = ",\n".join(json.dumps({"filter": text, "is": answer}) for text, answer in consul_results.items())
    (ROOT / "build").mkdir(exist_ok=True)
    (ROOT / "build" / "filter-cases.json").write_text(
        f'{{"rows": {json.dumps(service_rows)},\n"cases": [\n{lines}\n]}}\n'
    )
    rows = [decode(ServiceNode, row) for row in service_rows]
    assert {text: filter_locally(rows, text) for text in consul_results} == consul_results

"""Whatever is acknowledged comes back unchanged: seeded, arbitrary bytes and names, at the sizes around each limit."""

import asyncio
import base64
import json
import random
from urllib.parse import quote

import pytest

from tests.sim import peering_support
from tests.support.acl_cluster import ROOT, simulate
from tests.support.waiting import eventually

KIB = 1024
VALUE_BYTES_MAX = 512 * KIB
LIMITS = (32, 256, 16 * KIB, 32 * KIB, 64 * KIB, 256 * KIB)
"""The sizes at which an encoding, a shortcut or a flow control window changes."""
LOOKALIKES = (
    b"\x29", b"\xa9", b"\xa9\xc0", b"\xc0", b"\x00", b"\xff", b"\xa3Key\xa0", b"\xa5Token\xa0", b"\xa6Config\x81",
    b"\r\n\r\n", b"0\r\n\r\n", b"\x1f\x8b\x08", b"pyconsul-note-1", bytes.fromhex("03a59203d6f9d1af"),
)  # fmt: skip
"""Bytes that mean something in a protocol or a file which carries values."""
TEXTS = (
    "a", " ", "null", "007", '"\\', "\\u0041", "${x}%{y}", "%s%2F", "?#&=+", "<&>", "é", "e\u0301", "İıß", "😀", "£Key",
)  # fmt: skip
UNPRINTABLE = ("\0", "\r\n", "\t\x1b[0m\x7f", "\u2028", "\ufeff", "\x85\xa0")
SEEDS = pytest.mark.parametrize("seed", range(4))


def text(draw, parts=TEXTS + UNPRINTABLE):
    return "".join(draw.choices(parts, k=draw.randint(1, 6)))


def value(draw, size):
    """Return random bytes, as in compressed data, or a repetition of bytes with a meaning."""
    if draw.random() < 0.3:
        return draw.randbytes(size)
    lookalike = draw.choice(LOOKALIKES)
    return (lookalike * (size // len(lookalike) + 1))[:size]


def values(draw, value_bytes_max):
    """Yield values around each limit. A command is cut at 512 KiB, and has 100 to 200 bytes apart from its value."""
    for size in (0, 1, *(limit + step for limit in LIMITS for step in (-1, 0, 1))):
        yield value(draw, size)
    yield value(draw, VALUE_BYTES_MAX - draw.randrange(60, 260))
    for byte in (b"\x29", b"\xa9"):
        yield draw.randbytes(value_bytes_max - 300) + byte * 300
    yield draw.choice((b"\x29", b"\xa9")) * value_bytes_max


async def write_keys(draw, agents, model, value_bytes_max):
    for data in values(draw, value_bytes_max):
        api, flags = draw.choice(agents), draw.choice((0, 2**64 - 1))
        if len(data) <= 256 * KIB + 1 and draw.random() < 0.4:
            key = f"k/{len(model)}{text(draw)}z"
            operation = {"Verb": "set", "Key": key, "Flags": flags, "Value": base64.b64encode(data).decode()}
            await api.ok("PUT /v1/txn", [{"KV": operation}])
        else:
            key = f"k/{len(model)}{text(draw, TEXTS)}z"
            condition = draw.choice(("", "&cas=0"))
            assert await api.ok(f"PUT /v1/kv/{quote(key)}?flags={flags}{condition}", data) is True
        model[key] = (flags, data)


async def assert_everywhere(agents, model, when):
    await asyncio.sleep(3)
    for api in agents:
        rows = await api.ok("GET /v1/kv/k/?recurse&stale")
        stored = {row["Key"]: (row["Flags"], base64.b64decode(row["Value"] or "")) for row in rows}
        differing = [key for key in model.keys() | stored.keys() if model.get(key) != stored.get(key)]
        assert differing == [], f"at {api.node.name}, {when}"


async def restart_all(site, agents):
    for api in agents:
        api.node.kill(power_loss=True)
    for api in agents:
        api.node.start()
    await site.cluster.ready()
    await asyncio.sleep(10)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("seed", "value_bytes_max"),
    [
        (0, VALUE_BYTES_MAX),
        *(pytest.param(seed, seed * VALUE_BYTES_MAX, marks=pytest.mark.heavy) for seed in (1, 2, 3)),
    ],
)
def test_keys_survive_restarts_snapshots_restores_and_new_servers(seed, value_bytes_max):
    draw, model = random.Random(seed), {}
    settings = {"retry_join": ["10.0.0.11"], "limits": {"kv_max_value_size": value_bytes_max}}

    async def scenario(site):
        agents = [await site.agent(f"s{number}", server=True, bootstrap_expect=3, **settings) for number in range(3)]
        agents.append(await site.agent("client", **settings))
        await write_keys(draw, agents, model, value_bytes_max)
        await assert_everywhere(agents, model, "after the writes")
        await restart_all(site, agents)
        agents.append(await site.agent("from-log", server=True, **settings))
        await assert_everywhere(agents, model, "after a replay of the log")

        archive = (await agents[0].ask("GET /v1/snapshot")).body
        await agents[0].ok("DELETE /v1/kv/k/?recurse")
        await agents[3].ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(10)
        await restart_all(site, agents)
        agents.append(await site.agent("from-snapshot", server=True, **settings))
        await assert_everywhere(agents, model, "after a restore")

    simulate(scenario)


async def assert_soon(api, line, pick, expected):
    async def matches():
        status, body = await api.said(line)
        return status == 200 and json.dumps(pick(json.loads(body))) == json.dumps(expected)

    await eventually(matches, f"{line} has {expected!r:.200}", timeout_s=60, every_s=1)


@pytest.mark.heavy_variants
@SEEDS
def test_policies_and_config_entries_reach_a_secondary_datacenter(seed):
    draw = random.Random(seed)

    async def scenario(site):
        primary = await site.server()
        secondary = await site.server(
            "secondary", datacenter="dc2", retry_join_wan=[primary.node.ip], tokens={"replication": ROOT}
        )
        long_text = text(draw) * 5000
        policy = await primary.ok("PUT /v1/acl/policy", {"Name": "web"})
        # The last two have the same hash.
        for name, description in (("web", long_text), ("web", f"2{long_text[:9]}"), ("web2", long_text[:9])):
            path = f"/v1/acl/policy/{policy['ID']}"
            await primary.ok(f"PUT {path}", {"Name": name, "Description": description})
            await assert_soon(
                secondary, f"GET {path}", lambda row: [row["Name"], row["Description"]], [name, description]
            )
        for setting in (1, True, 0, False, text(draw), long_text):
            await primary.ok("PUT /v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"x": setting}})
            await assert_soon(
                secondary, "GET /v1/config/proxy-defaults/global", lambda row: row["Config"]["x"], setting
            )

    simulate(scenario)


@pytest.mark.heavy_variants
@SEEDS
def test_tags_and_metadata_reach_a_peer(seed):
    draw = random.Random(seed)

    async def scenario(east, west):
        await peering_support.peer(east, west)
        await east.export("west", "web")
        line = "GET /v1/health/service/web?peer=east"
        for tag_count in (1, 40, 4000):
            tags, meta = [text(draw) for _ in range(tag_count)], {"note": text(draw)}
            service = {"Service": "web", "Port": 80, "Tags": tags, "Meta": meta}
            await east.ok("PUT /v1/catalog/register", {"Node": "host", "Address": "192.0.2.1", "Service": service})
            await assert_soon(
                west.api(),
                line,
                lambda rows: [[row["Service"]["Tags"], row["Service"]["Meta"]] for row in rows],
                [[tags, meta]],
            )

    peering_support.simulate(scenario)

"""Stored rows with unknown fields are read, and an unreadable row neither ends a task nor grants access."""

import asyncio

import pytest

from pyconsul_agent.server import metadata_tables as stored
from pyconsul_agent.server.metadata import MetadataTable
from pyconsul_agent.server.peering.rows import PeeringRows
from tests.sim.enrollment_support import simulate

JSON_TABLES = [table for table in stored.TABLES if table.codec.name.startswith("JSON")]


def tables_of(node):
    return node.server._core.store.tables


async def damage(leader, key):
    raw_table = MetadataTable(key, stored.TEXT_CODEC, content="", bound="", on_restore="")
    await raw_table.put(leader.server._core.raft, "{damaged")


@pytest.mark.parametrize("table", JSON_TABLES, ids=lambda table: table.prefix)
def test_unknown_fields_are_ignored(table):
    assert table.decode('{"Source": "", "Prefixes": [], "FromALaterRelease": {"A": 1}}') is not None


@pytest.mark.parametrize("table", JSON_TABLES, ids=lambda table: table.prefix)
def test_text_that_is_no_object_is_unreadable(table):
    assert [table.decode(text) for text in ("", "{", "[]", "7", "null", "\udc80")] == [None] * 6


@pytest.mark.heavy_variants
@pytest.mark.parametrize("key", [f"{stored.MACHINES.prefix}n2", stored.TRUST.prefix, stored.BACKUP_KEY.prefix])
def test_leader_replaces_unreadable_row_with_its_own_copy(key):
    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token())
        await damage(server, key)
        await asyncio.sleep(5)
        assert stored.unreadable_rows(tables_of(server)) == []
        assert stored.MACHINES.ids(tables_of(server)) == ["n1", "n2"]
        await site.serving(client)

    simulate(scenario)


@pytest.mark.gate
def test_unreadable_join_token_admits_no_machine():
    async def scenario(site):
        server = await site.found()
        token = await site.token()
        keys = [entry.key for entry in stored.JOIN_TOKENS.entries(tables_of(server))]
        for key in keys:
            await damage(server, key)
        assert "the join token is unknown" in await site.refusal(site.add(token))
        assert stored.unreadable_rows(tables_of(server)) == keys
        await site.join(await site.token())

    simulate(scenario)


@pytest.mark.gate
def test_unreadable_machine_counts_as_a_use_of_earlier_tokens():
    async def scenario(site):
        server = await site.found()
        token = await site.token(Uses=1)
        await damage(server, f"{stored.MACHINES.prefix}other")
        assert "used up" in await site.refusal(site.add(token))
        await site.join(await site.token(Uses=1))

    simulate(scenario)


def test_peering_token_with_unreadable_expiry_has_expired():
    async def scenario(site):
        server = await site.found()
        core = server.server._core
        await damage(server, f"{stored.PEERING_TOKEN_EXPIRIES.prefix}id")
        assert PeeringRows(core.store, core.raft).token_expiry_s("id") == 0

    simulate(scenario)

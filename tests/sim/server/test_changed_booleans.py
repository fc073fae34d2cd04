"""A free-form value that changes from 1 to true, or from 0 to false, has changed. Python finds them equal."""

import asyncio
import json

import pytest

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.entry_mark import from_consul
from tests.support.acl_cluster import simulate

VALUES = (1, True, 0, False, [{"nested": 0}], [{"nested": False}])


def proxy(config, *, in_upstream=False):
    upstreams = [{"DestinationName": "db", "LocalBindPort": 9000, "Config": config if in_upstream else None}]
    settings = {"DestinationServiceName": "web", "Config": None if in_upstream else config, "Upstreams": upstreams}
    return {"ID": "side", "Kind": "connect-proxy", "Port": 21000, "Proxy": settings}


async def write(api, route, service):
    if route == "agent":
        return await api.ok("PUT /v1/agent/service/register", service | {"Name": "side"})
    service = service | {"Service": "side", "Weights": {"Passing": 1, "Warning": 1}}
    if route == "txn":
        return await api.ok("PUT /v1/txn", [{"Service": {"Verb": "set", "Node": "far", "Service": service}}])
    return await api.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.9.0.1", "Service": service})


@pytest.mark.parametrize("in_upstream", [False, True])
@pytest.mark.parametrize("route", ["agent", "catalog", "txn"])
def test_change_reaches_the_catalog_and_a_repetition_changes_nothing(route, in_upstream):
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.9.0.1"})

        async def stored_after(config):
            await write(api, route, proxy(config, in_upstream=in_upstream))
            await asyncio.sleep(1)
            (row,) = await api.ok("GET /v1/catalog/service/side")
            return row

        for value in VALUES:
            row = await stored_after({"handshake": value})
            holder = row["ServiceProxy"]["Upstreams"][0] if in_upstream else row["ServiceProxy"]
            assert json.dumps(holder["Config"]["handshake"]) == json.dumps(value)
            assert (await stored_after({"handshake": value}))["ModifyIndex"] == row["ModifyIndex"]

    simulate(scenario)


def test_changed_central_default_reaches_the_proxy():
    async def scenario(site):
        api = await site.server()
        service = proxy(None)
        service["Proxy"]["DestinationServiceID"] = "web"
        await write(api, "agent", service)
        for value in VALUES[:4]:
            await api.ok("PUT /v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"tls": value}})
            await asyncio.sleep(5)
            (row,) = await api.ok("GET /v1/catalog/service/side")
            assert json.dumps(row["ServiceProxy"]["Config"]["tls"]) == json.dumps(value)

    simulate(scenario)


def test_entry_of_an_earlier_release_replays_as_before_and_one_of_consul_counts():
    async def scenario(site):
        api, entries = await site.server(), []
        site.cluster.probes.applied.append(lambda node, entry, _: entries.append(entry))
        for value in (1, True):
            await write(api, "catalog", proxy({"handshake": value}))
        return [replace(entry, extensions=None) for entry in entries if entry.data[0] == CommandType.REGISTER]

    def replayed(entries):
        machine = StateMachine(Store(), lambda: 0.0)
        for entry in entries:
            machine.apply(entry)
        (row,) = machine.store.tables.services.scan()
        return row.service.proxy.config["handshake"] is True, row.service.modify_index

    first, second = unmarked_entries = simulate(scenario)
    assert replayed(unmarked_entries) == (False, first.index)
    assert replayed(map(from_consul, unmarked_entries)) == (True, second.index)

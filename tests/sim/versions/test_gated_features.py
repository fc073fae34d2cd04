"""Manual virtual IPs, the overview of the catalog, and config entries as today's Go client sends them."""

import asyncio
import json

from tests.sim.single import register, send, with_agents

MANUAL = "/v1/internal/service-virtual-ip"
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
ANY_CASE = {"PathPrefix": "/Admin", "CaseInsensitive": True}
UNSET = {"Headers": None, "URLRewrite": None, "RetryFilter": None, "TimeoutFilter": None, "JWT": None, "ExtProc": None}


def test_manual_virtual_ip_moves_between_services():
    async def scenario(run):
        async def assign(name, *addresses):
            status, text = await send(run, MANUAL, {"Service": name, "ManualVIPs": addresses}, node="client1")
            return json.loads(text) if status == 200 else text

        await asyncio.sleep(5)
        for name in ("one", "two"):
            await send(run, "/v1/config", {"Kind": "service-resolver", "Name": name})
        assert await assign("none", "1.1.1.1") == {"Found": False, "UnassignedFrom": None}
        assert await assign("one", "1.1.1.1", "2.2.2.2") == {"Found": True, "UnassignedFrom": None}
        assert (await assign("two", "2.2.2.2"))["UnassignedFrom"] == [{"ServiceName": {"Name": "one"}, "Peer": ""}]
        assert '"::1" is not a valid IPv4 address' in await assign("one", "::1")
        assert "more than 8" in await assign("one", *(f"1.1.1.{last}" for last in range(9)))
        assert (await run.json("client1", "/v1/discovery-chain/one"))["Chain"]["ManualVirtualIPs"] == ["1.1.1.1"]

    with_agents(scenario)


def test_agent_has_overview_but_no_namespaces():
    async def scenario(run):
        await register(run, Service={"Service": "web"}, Check={"Name": "c", "ServiceID": "web", "Status": "warning"})
        services = (await run.json("client1", "/v1/internal/ui/catalog-overview"))["Services"]
        assert {"Name": "web", "Total": 1, "Passing": 0, "Warning": 1, "Critical": 0} in services
        for path in ("session/list", "catalog/gateway-services/g", "agent/connect/ca/leaf/web"):
            assert (await send(run, f"/v1/{path}?ns=team", method="GET"))[0] == 400, path
        assert (await send(run, "/v1/status/leader?ns=team", method="GET"))[0] == 200, "it has no namespace"

    with_agents(scenario)


def test_newer_entry_fields_are_accepted():
    def route(**filters):
        rule = {"Filters": UNSET | filters, "ResponseFilters": {"Headers": None}}
        return {"Kind": "http-route", "Name": "r", "Rules": [rule]}

    async def scenario(run):
        await send(run, "/v1/config", HTTP)
        router = {"Kind": "service-router", "Name": "web", "Routes": [{"Match": {"HTTP": ANY_CASE}}]}
        listeners = [{"Name": "l", "Port": 80, "Protocol": "http"}]
        gateway = {"Kind": "api-gateway", "Name": "g", "TLS": {"Enabled": False}, "Listeners": listeners}
        for entry in (router, route(), gateway):
            assert (await send(run, "/v1/config", entry, node="client1"))[0] == 200, entry["Kind"]
        for entry, key in (
            (route(JWT={"Providers": [{"Name": "p"}]}), "Filters.JWT"),
            (gateway | {"TLS": {"Enabled": True}}, "TLS"),
        ):
            assert f'{key}"' in (await send(run, "/v1/config", entry))[1]
        limits = {"MaxConnections": 7}
        limited_gateway = gateway | {"Defaults": limits, "Listeners": [listeners[0] | {"MaxRequestHeadersKB": 128}]}
        limited_route = {
            "Kind": "http-route",
            "Name": "r",
            "Rules": [{"Services": [{"Name": "web", "Limits": limits}]}],
        }
        for entry, expected_text in (
            (limited_gateway, '"MaxRequestHeadersKB": 128'),
            (limited_route, '"MaxConnections": 7'),
        ):
            assert (await send(run, "/v1/config", entry, node="client1"))[0] == 200, entry["Kind"]
            stored_json = json.dumps(await run.json("client1", f"/v1/config/{entry['Kind']}"))
            assert expected_text in stored_json and json.dumps(limits) in stored_json
        routers = json.dumps(await run.json("client1", "/v1/config/service-router"))
        assert json.dumps(ANY_CASE) in routers

    with_agents(scenario)


def test_splits_may_share_a_destination_if_headers_or_partitions_differ():
    async def scenario(run):
        async def write(**second_split):
            splits = [{"Weight": 70}, {"Weight": 30, **second_split}]
            return await send(run, "/v1/config", {"Kind": "service-splitter", "Name": "web", "Splits": splits})

        await send(run, "/v1/config", HTTP)
        assert "occurs more than once" in (await write())[1]
        assert await write(Partition="other") == (200, "true")
        assert await write(ResponseHeaders={"Add": {"group": "b"}}) == (200, "true")
        chain = (await run.json("client1", "/v1/discovery-chain/web"))["Chain"]
        assert [split["Weight"] for split in chain["Nodes"][chain["StartNode"]]["Splits"]] == [70, 30]

    with_agents(scenario, connect={"enabled": True})

"""Bugs that Consul has fixed are fixed here too. In virtual time."""

import asyncio

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from conformance.dns.replies import packet
from pyconsul_agent.wire import dns, xds
from pyconsul_agent.wire.protobuf import bytes_field
from tests.sim.xds_support import ON, REGISTER, SIDECAR, fetch_resources, open_subscription, web
from tests.support.acl_cluster import ROOT, rule, simulate
from tests.support.api_gateway import HTTP_EVERYWHERE, certificate
from tests.support.identity_provider import public_pem

CATALOG = "PUT /v1/catalog/register"
CONFIG = "PUT /v1/config"
TXN = "PUT /v1/txn"
NAS = {"Node": "nas", "Address": "10.9.0.1"}
UPSERT = "PUT /v1/connect/intentions/exact?source={}&destination={}"
AUTOPILOT = "/v1/operator/autopilot/configuration"


def test_srv_target_is_in_the_queried_domain_and_answers_only_its_type():
    async def scenario(site):
        api = await site.server(alt_domain="corp", tokens={"default": ROOT})
        await api.ok(REGISTER, {"Name": "web", "Address": "10.9.0.2", "Port": 80})

        async def answers(name, kind):
            return (await api.resolve(packet({"name": name, "type": kind}))).answers

        (record,) = await answers("_web._tcp.service.corp.", "SRV")
        target = record.data[-1]
        assert target == ("0a090002.addr.dc1.corp.")
        assert len(await answers(target, "A")) == 1
        assert len(await answers(target, "AAAA")) == (0)

    simulate(scenario)


def test_check_in_a_service_definition_shows_its_timing():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "web", "Check": {"TCP": "10.0.0.11:80", "Interval": "9s", "Timeout": "2s"}})
        check = (await api.ok("GET /v1/agent/checks"))["service:web"]
        assert (check["Interval"], check["Timeout"]) == (("9s", "2s"))

    simulate(scenario)


def test_omitted_autopilot_thresholds_get_their_defaults():
    async def scenario(site):
        api = await site.server()

        async def stored_after(update):
            await api.ok(f"PUT {AUTOPILOT}", update)
            config = await api.ok(f"GET {AUTOPILOT}")
            keys = ("CleanupDeadServers", "LastContactThreshold", "MaxTrailingLogs", "ServerStabilizationTime")
            return [config[key] for key in keys]

        assert await stored_after({"MinQuorum": 3}) == [True, "200ms", 250, "10s"]
        assert await stored_after({"CleanupDeadServers": False, "max_trailing_logs": 0}) == [False, "200ms", 0, "10s"]

    simulate(scenario)


def test_deleting_proxy_defaults_by_another_name_keeps_the_global_entry():
    async def scenario(site):
        api = await site.server()
        await api.ok(CONFIG, HTTP_EVERYWHERE)
        refusal = 'invalid name ("web"), only "global" is supported'
        assert await api.said("DELETE /v1/config/proxy-defaults/web") == (500, refusal)
        await api.ok("GET /v1/config/proxy-defaults/global")

    simulate(scenario)


def test_node_names_match_in_any_letter_case():
    async def scenario(site):
        api = await site.server()
        for node in "abcd":
            check = {"Node": node.upper(), "Name": "up", "Status": "passing"}
            await api.ok(CATALOG, {"Node": node, "Address": "10.9.0.1", "Service": {"Service": "web"}, "Check": check})
        await api.ok("POST /v1/query", {"Name": "web", "Service": {"Service": "web"}})
        for node in "abcd":
            nearest = (await api.ok(f"GET /v1/query/web/execute?near={node.upper()}"))["Nodes"][0]
            assert nearest["Node"]["Node"] == nearest["Checks"][0]["Node"] == node

    simulate(scenario)


@pytest.mark.gate
def test_auth_methods_and_binding_rules_are_written_in_the_requested_datacenter():
    async def scenario(site):
        api = await site.server()
        replication = {"tokens": {"replication": ROOT}, "acl": {"enable_token_replication": True}}
        other = await site.server("other", datacenter="dc2", retry_join_wan=[api.node.ip], **replication)
        await asyncio.sleep(10)
        method = {"Name": "ci", "Type": "jwt", "Config": {"JWTValidationPubKeys": [certificate("ci")["Certificate"]]}}
        await api.ok("PUT /v1/acl/auth-method", method)
        await api.ok("PUT /v1/acl/auth-method?dc=dc2", method)
        rule = await api.ok(
            "PUT /v1/acl/binding-rule?dc=dc2", {"AuthMethod": "ci", "BindType": "role", "BindName": "r"}
        )
        assert await other.ok("GET /v1/acl/binding-rules") == [rule]
        await api.ok(f"DELETE /v1/acl/binding-rule/{rule['ID']}?dc=dc2")
        assert await other.ok("GET /v1/acl/binding-rules") == []
        await api.ok("DELETE /v1/acl/auth-method/ci?dc=dc2")
        assert await other.ok("GET /v1/acl/auth-methods") == []
        await api.ok("GET /v1/acl/auth-method/ci")

    simulate(scenario)


@pytest.mark.gate
def test_subset_of_an_external_service_is_reached_through_its_gateway():
    async def scenario(site):
        api = await site.server(**ON)
        for port in (1, 2):
            service = {"ID": f"db{port}", "Service": "db", "Port": port, "Meta": {"v": str(port)}}
            await api.ok(CATALOG, {"Node": "ext", "Address": "10.9.0.1", "Service": service})
        await api.ok(REGISTER, {"Name": "egress", "Kind": "terminating-gateway", "Port": 8443})
        await api.ok(REGISTER, {"Name": "mesh", "Kind": "mesh-gateway", "Port": 8444})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 5432}]))
        await api.ok(CONFIG, {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "db"}]})
        subsets = {"v1": {"Filter": "Service.Meta.v == 1 and Node.Node == ext"}}
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", "DefaultSubset": "v1", "Subsets": subsets})
        for proxy, port in ((SIDECAR, 8443), ("mesh", 8443), ("egress", 1)):
            resources = await fetch_resources(site.env.net, api.node.ip, proxy)
            (subset,) = (value for name, value in resources[xds.ENDPOINTS].items() if "v1.db." in name)
            (endpoint,) = subset["endpoints"][0]["lb_endpoints"]
            assert endpoint["endpoint"]["address"]["socket_address"]["port_value"] == port

    simulate(scenario)


def test_prepared_query_can_be_written_as_it_was_read():
    async def scenario(site):
        api = await site.server()
        created = await api.ok("POST /v1/query", {"Name": "web", "Service": {"Service": "web"}})
        (query,) = await api.ok(f"GET /v1/query/{created['ID']}")
        await api.ok(f"PUT /v1/query/{created['ID']}", query | {"Name": "shop"})
        assert [row["Name"] for row in await api.ok("GET /v1/query")] == ["shop"]

    simulate(scenario)


def test_service_without_a_name_or_with_the_any_address_is_not_stored():
    async def scenario(site):
        api = await site.server()
        for empty_service in ({}, {"ID": "", "Tags": [], "Meta": {}, "Weights": {"Passing": 0}, "Proxy": {}}):
            await api.ok(CATALOG, {**NAS, "Service": empty_service})
        for service in ({"Port": 445}, {"Service": "smb", "Address": "[::]"}):
            assert (await api.ask(CATALOG, {**NAS, "Service": service})).status == 500
            for verb in ("set", "cas"):
                operation = {"Service": {"Verb": verb, "Node": "nas", "Service": service}}
                assert (await api.ask(TXN, [operation])).status == 409
        assert (await api.ok("GET /v1/catalog/node/nas"))["Services"] == {}

    simulate(scenario)


def test_stored_service_without_a_name_is_restored_and_can_be_removed(monkeypatch):
    async def scenario(site):
        api = await site.server()
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("pyconsul_agent.server.endpoints.catalog.check_service_name", lambda service: None)
            await api.ok(CATALOG, {**NAS, "Service": {"Port": 445}})
        await api.ok("PUT /v1/snapshot", (await api.ask("GET /v1/snapshot")).body)
        assert "" in await api.ok("GET /v1/catalog/services")
        await api.ok(TXN, [{"Service": {"Verb": "delete", "Node": "nas", "Service": {}}}])
        assert (await api.ok("GET /v1/catalog/node/nas"))["Services"] == {}

    simulate(scenario)


def test_transaction_accepts_the_second_names_of_check_durations():
    async def scenario(site):
        api = await site.server()
        await api.ok(CATALOG, NAS)

        async def stored(**definition):
            check = {"Node": "nas", "Name": "up", "Definition": definition}
            await api.ok(TXN, [{"Check": {"Verb": "set", "Check": check}}])
            return (await api.ok("GET /v1/health/node/nas"))[0]["Definition"]

        aliases = {"IntervalDuration": "6s", "timeoutduration": 10**9, "DeregisterCriticalServiceAfterDuration": "9s"}
        assert await stored(**aliases) == {"Interval": "6s", "Timeout": "1s", "DeregisterCriticalServiceAfter": "9s"}
        assert (await stored(Interval="7s", **aliases))["Interval"] == "7s"

    simulate(scenario)


def test_proxies_of_an_unreadable_service_are_denied():
    async def scenario(site):
        server = await site.server(**ON)
        api = await site.client(server)
        token = await api.token(rule("service_prefix", "web", "write"))
        for kind in ("connect", "ingress"):
            response = await api.ask(f"GET /v1/health/{kind}/db", token=token)
            assert response.status == (403)
            assert await api.ok(f"GET /v1/health/{kind}/web", token=token) == []
            assert (await api.resolve(packet({"name": f"db.{kind}.consul.", "type": "A"}))).rcode == dns.NXDOMAIN
        assert await api.ok("GET /v1/health/service/db", token=token) == []

    simulate(scenario)


@pytest.mark.parametrize(("token", "rcode"), [(ROOT, dns.NXDOMAIN), ("unknown-token", dns.SERVFAIL)])
def test_unknown_reverse_name_does_not_exist_if_latest_can_read_the_catalog(token, rcode):
    async def scenario(site):
        api = await site.server(tokens={"dns": token})
        assert (await api.resolve(packet({"name": "9.0.9.10.in-addr.arpa.", "type": "PTR"}))).rcode == rcode

    simulate(scenario)


def test_intention_meta_that_would_be_dropped_is_refused():
    async def scenario(site):
        api = await site.server(**ON)
        sources = [{"Name": "web", "Action": "deny"}]
        await api.ok(CONFIG, {"Kind": "service-intentions", "Name": "db", "Meta": {"team": "a"}, "Sources": sources})
        await api.ok(UPSERT.format("web", "db"), {"Action": "allow", "Meta": {"team": "a"}})
        for destination in ("db", "new"):
            response = await api.ask(UPSERT.format("web", destination), {"Action": "allow", "Meta": {"team": "b"}})
            assert response.status == 500

    simulate(scenario)


@pytest.mark.parametrize("side", ["source", "destination"])
def test_blocked_intention_match_returns_only_when_its_result_changes(side):
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(UPSERT.format("a", "b"), {"Action": "allow"})
        match = f"GET /v1/connect/intentions/match?by={side}&name=web"
        for count, name in enumerate(("web", "*"), 1):
            index = (await api.ask(match)).headers["x-consul-index"]
            read = asyncio.create_task(api.ok(f"{match}&index={index}"))
            await asyncio.sleep(1)
            await api.ok(UPSERT.format("a", f"other{count}"), {"Action": "allow"})
            await asyncio.sleep(1)
            assert not read.done()
            await api.ok(UPSERT.format(name, name), {"Action": "deny"})
            assert len((await asyncio.wait_for(read, 1))["web"]) == count

    simulate(scenario)


def test_grpc_service_gets_the_callers_certificate_unless_the_mesh_sanitizes_it():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web(Config={"protocol": "grpc"}))
        for is_sanitized in (False, True):
            await api.ok(CONFIG, {"Kind": "mesh", "HTTP": {"SanitizeXForwardedClientCert": is_sanitized}})
            resources = await fetch_resources(site.env.net, api.node.ip, SIDECAR)
            assert ("APPEND_FORWARD" in str(resources[xds.LISTENERS])) != is_sanitized
            assert ("request_headers_to_remove" in str(resources[xds.ROUTES])) == is_sanitized

    simulate(scenario)


@pytest.mark.gate
def test_subset_behind_a_terminating_gateway_fails_over_and_back():
    async def scenario(site):
        api = await site.server(**ON)
        subsets = {tag: {"Filter": f'"{tag}" in Service.Tags'} for tag in ("v1", "v2")}
        resolver = {"Subsets": subsets, "DefaultSubset": "v1", "Failover": {"v1": {"ServiceSubset": "v2"}}}
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "db", **resolver})
        await api.ok(CONFIG, {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "db"}]})
        await api.ok(REGISTER, {"Kind": "terminating-gateway", "Name": "egress", "Port": 8443})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 9000}]))

        async def usable_subsets_after(tag, status):
            service = {"ID": tag, "Service": "db", "Tags": [tag], "Port": 80}
            check = {"Name": tag, "ServiceID": tag, "Status": status}
            await api.ok(CATALOG, {**NAS, "Service": service, "Check": check})
            resources = await fetch_resources(site.env.net, api.node.ip, SIDECAR)
            return [
                resources[xds.CLUSTERS][name]["transport_socket"]["typed_config"]["sni"].partition(".")[0]
                for name, assignment in sorted(resources[xds.ENDPOINTS].items())
                if any(group.get("lb_endpoints") for group in assignment["endpoints"])
            ]

        assert await usable_subsets_after("v2", "passing") == ["v2"]
        assert await usable_subsets_after("v1", "passing") == ["v1", "v2"]
        assert await usable_subsets_after("v1", "critical") == ["v2"]

    simulate(scenario)


def test_auth_method_may_have_a_token_name_format():
    async def scenario(site):
        api = await site.server()
        config = {"JWTValidationPubKeys": [public_pem(ec.generate_private_key(ec.SECP256R1()))]}
        method = {"Name": "ci", "Type": "jwt", "Config": config, "TokenNameFormat": "${auth_method_name}"}
        assert (await api.ask("PUT /v1/acl/auth-method", method)).status == (200)

    simulate(scenario)


@pytest.mark.gate
def test_permissions_of_a_local_token_can_be_checked_from_another_datacenter():
    async def scenario(site):
        api = await site.server()
        replication = {"tokens": {"replication": ROOT}, "acl": {"enable_token_replication": True}}
        other = await site.server("other", datacenter="dc2", retry_join_wan=[api.node.ip], **replication)
        token = await other.ok("PUT /v1/acl/token", {"Local": True, "ServiceIdentities": [{"ServiceName": "web"}]})
        authorize = "POST /v1/internal/acl/authorize"
        checks = [{"Resource": "service", "Segment": name, "Access": "write"} for name in ("web", "db")]
        replies = await api.ok(f"{authorize}?dc=dc2", checks, token=token["SecretID"])
        assert [reply["Allow"] for reply in replies] == [True, False]
        assert (await api.ask(authorize, checks, token=token["SecretID"])).status == 403
        assert (await api.ask(f"{authorize}?dc=dc2", checks, token="unknown-token")).status == 403

    simulate(scenario)


@pytest.mark.gate
def test_sidecar_has_the_endpoints_of_an_upstream_only_while_it_may_read_them():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, {"Name": "db", "Port": 5432, "Connect": {"Native": True}})
        await api.ok(CONFIG, {"Kind": "service-resolver", "Name": "store", "Redirect": {"Service": "db"}})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "store", "LocalBindPort": 9000}]))
        rules = rule("service_prefix", "", "write") + rule("node_prefix", "", "read")
        token = await api.token(rules)
        (name,) = (await fetch_resources(site.env.net, api.node.ip, SIDECAR))[xds.ENDPOINTS]
        resource_name = bytes_field(3, name.encode())
        async with open_subscription(site, api, token=token, kind=xds.ENDPOINTS, more=resource_name) as stream:
            for level in ("read", "deny", "read"):
                await api.change(token, rules + rule("service", "db", level))
                await asyncio.sleep(60)
                assert (api.node.ip in str(stream.held[name])) == (level == "read")

    simulate(scenario)

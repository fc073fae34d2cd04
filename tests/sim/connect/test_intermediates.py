"""CAs that sign with an intermediate, in virtual time: secondary datacenters, and Vault."""

import asyncio

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.connect_ca import CASignRequest
from pyconsul_agent.structs.methods import CONNECT_CA_SIGN_INTERMEDIATE
from pyconsul_agent.tls import issuing
from tests.sim.connect_ca_support import CONFIGURE, LEAF, ON, ROOTS, WEB, active, builtin
from tests.sim.connect_intermediates_support import DAY_S, ON_VAULT, VAULT, path_to, start_vault
from tests.support.acl_cluster import ROOT, USER_ADDRESS, rule, simulate
from tests.support.vault import TOKEN


async def start_secondary(site, primary, token=ROOT, connect=ON):
    flags = {"datacenter": "dc2", "retry_join_wan": [primary.node.ip], "tokens": {"replication": token}}
    return await site.server("secondary", connect=connect, **flags)


async def days_pass(site, days):
    for node in site.cluster.nodes.values():
        node.host.wall_offset_s += days * DAY_S
    await asyncio.sleep(70)


def provider_states(api):
    return api.node.server.machine.store.tables.ca_provider.scan()


@pytest.mark.gate
def test_secondary_follows_rotation_and_signs_without_primary():
    async def scenario(site):
        primary = await site.server(connect=ON)
        api, old = await start_secondary(site, primary), await active(primary)
        assert len(await path_to(old, api)) == 2
        await primary.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        await asyncio.sleep(5)
        _, intermediate, _ = await path_to(old, api)
        intermediate.verify_directly_issued_by(await active(primary))
        assert (len((await api.ok(ROOTS))["Roots"]), len(provider_states(api))) == (2, 1)
        primary.node.kill()
        await asyncio.sleep(90)
        assert (await path_to(old, api))[1] == intermediate

    simulate(scenario)


def test_server_node_name_can_be_reused_across_datacenters():
    async def scenario(site):
        primary = await site.server(connect=ON)
        flags = {"datacenter": "dc2", "retry_join_wan": [primary.node.ip], "tokens": {"replication": ROOT}}
        api = await site.server("secondary", node_name="server", connect=ON, **flags)
        assert [node["Node"] for node in await primary.ok("GET /v1/catalog/nodes?dc=dc2")] == ["server"]
        assert len(await path_to(await active(primary), api)) == 2

    simulate(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("where", ["secondary", "vault", "secondary on vault"])
def test_intermediate_is_renewed_at_half_lifetime(where):
    async def scenario(site):
        await start_vault(site)
        api = primary = await site.server(connect=ON_VAULT if where == "vault" else ON)
        if where != "vault":
            api = await start_secondary(site, primary, connect=ON if where == "secondary" else ON_VAULT)
        root = await active(primary)
        _, first = await path_to(root, api)
        await days_pass(site, 182)
        assert (await path_to(root, api))[1] == first
        await days_pass(site, 1)
        _, second = await path_to(root, api)
        assert second.public_key() != first.public_key()

    simulate(scenario)


@pytest.mark.gate
def test_secondary_reports_missing_permission_and_recovers():
    async def scenario(site):
        primary = await site.server(connect=ON)
        api = await start_secondary(site, primary, await primary.token('acl = "write"'))
        status, text = await api.said(ROOTS)
        assert (status, "replication token needs operator:write" in text) == (500, True)
        await api.ok("PUT /v1/agent/token/replication", {"Token": ROOT})
        await asyncio.sleep(30)
        assert len(provider_states(api)) == 1
        await api.ok(CONFIGURE, builtin(PrivateKeyBits=384))
        assert (await path_to(await active(primary), api))[1].public_key().key_size == 384

    simulate(scenario)


def test_signing_intermediate_requires_operator_and_same_trust_domain():
    async def scenario(site):
        api = await site.server(connect=ON)
        await start_secondary(site, api)
        trust_domain_uri = f"spiffe://{(await api.ok(ROOTS))['TrustDomain']}"
        for datacenter, uri, token, reason in (
            ("dc1", trust_domain_uri, await api.token(rule("service", "web", "write")), "Permission denied"),
            ("dc1", WEB, ROOT, "must be for spiffe://"),
            ("dc2", trust_domain_uri, ROOT, "not the primary"),
        ):
            csr = issuing.signing_request(issuing.make_key(), uri)
            with pytest.raises(RPCError, match=reason):
                await api.node.server.call(
                    CONNECT_CA_SIGN_INTERMEDIATE, CASignRequest(datacenter=datacenter, token=token, csr=csr)
                )

    simulate(scenario)


def test_leaves_stay_valid_across_migration_to_vault_and_back():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON)
        first = await active(api)
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT})
        assert (len(await path_to(first, api)), provider_states(api)) == (3, [])
        second = await active(api)
        assert second == vault.mounts["root"].issuers[0][1]
        await api.ok(CONFIGURE, builtin())
        assert len(await path_to(second, api)) == 2

    simulate(scenario)


def test_vault_caps_leaf_ttl_at_intermediate_expiry():
    async def scenario(site):
        await start_vault(site)
        short = VAULT | {"LeafCertTTL": "1h", "IntermediateCertTTL": "3h"}
        api = await site.server(connect=ON_VAULT | {"ca_config": short})
        root = await active(api)
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT})
        leaf, intermediate = await path_to(root, api)
        assert 0 < (intermediate.not_valid_after_utc - leaf.not_valid_after_utc).total_seconds() <= 60

    simulate(scenario)


def test_ca_initializes_after_vault_unseals_and_rejects_invalid_config():
    async def scenario(site):
        vault = await start_vault(site)
        vault.sealed = True
        api = await site.server(connect=ON_VAULT)
        assert await api.ok("PUT /v1/kv/x", "1")
        assert "Vault is sealed" in (await api.said(LEAF))[1]
        vault.sealed = False
        await asyncio.sleep(90)
        assert vault.renewals
        before = await api.ok(ROOTS)
        for change, reason in (
            ({"Token": "wrong"}, "status 403: permission denied"),
            ({"Address": f"http://{USER_ADDRESS}:1"}, "refused"),
            ({"CAFile": "/none.pem"}, "/none.pem"),
            ({"RootPKIPath": "dc1"}, "must differ"),
            ({"RootPKIPath": "next", "IntermediatePKIPath": "root"}, "IntermediatePKIPath root contains a root"),
            ({"AuthMethod": {"Type": "approle"}}, "needs the parameter role_id or role_id_file_path"),
        ):
            status, text = await api.said(CONFIGURE, {"Provider": "vault", "Config": VAULT | change})
            assert (status, reason in text) == (500, True), text
        assert await api.ok(ROOTS) == before
        await path_to(await active(api), api)
        assert TOKEN not in "".join(site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_secondary_warns_about_unreadable_but_not_deleted_entries():
    async def scenario(site):
        primary = await site.server(connect=ON)
        for name in ("db", "web"):
            await primary.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": name})
        api = await start_secondary(site, primary)
        await asyncio.sleep(5)
        await primary.ok("DELETE /v1/config/service-defaults/web")
        await asyncio.sleep(5)
        assert [entry["Name"] for entry in await api.ok("GET /v1/config/service-defaults")] == ["db"]
        await api.ok(
            "PUT /v1/agent/token/replication", {"Token": await primary.token('operator = "write" acl = "write"')}
        )
        await asyncio.sleep(140)  # two blocking queries
        assert await api.ok("GET /v1/config/service-defaults") == []
        (warning,) = [line for line in site.log if "may not read" in line]
        assert "name=db" in warning

    simulate(scenario)


@pytest.mark.heavy
def test_intentions_and_entries_replicate_to_secondary():
    async def scenario(site):
        primary = await site.server(connect=ON)
        await primary.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        listener = {"Port": 80, "Protocol": "http", "Services": [{"Name": "db"}]}
        await primary.ok("PUT /v1/config", {"Kind": "ingress-gateway", "Name": "in", "Listeners": [listener]})
        rules = 'operator = "write"\nservice_prefix "" { policy = "read" intentions = "read" }\nacl = "write"'
        api = await start_secondary(site, primary, await primary.token(rules))

        async def allowed():
            await asyncio.sleep(5)
            return (await api.ok("POST /v1/agent/connect/authorize", {"Target": "db", "ClientCertURI": WEB}))[
                "Authorized"
            ]

        for source in ("other", "web"):
            intention = {"SourceName": source, "DestinationName": "db", "Action": "allow"}
            made = await api.ok("POST /v1/connect/intentions", intention)
            assert await allowed() == (source == "web")
        await api.ok(f"PUT /v1/connect/intentions/{made['ID']}", {**intention, "Description": "changed"})
        await asyncio.sleep(0.3)  # the next two writes fall into one pause of the replication
        await primary.ok(f"DELETE /v1/connect/intentions/{made['ID']}")
        recreated = await primary.ok("POST /v1/connect/intentions", intention)
        assert await allowed()
        await api.ok(f"GET /v1/connect/intentions/{recreated['ID']}")
        before = await api.ask("GET /v1/config/service-intentions/db")
        await asyncio.sleep(130)
        assert (await api.ask("GET /v1/config/service-intentions/db")).body == before.body, "not written again"
        await api.ok("GET /v1/config/ingress-gateway/in")
        await primary.ok("DELETE /v1/config/service-intentions/db")
        assert not await allowed()

    simulate(scenario)

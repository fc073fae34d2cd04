"""Credentials for what cannot enroll: what they open, when they end, and that this is said."""

import asyncio

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.ops.cluster.enrollment.machine.certificates import create_signing_request
from pyconsul_agent.server.agreed_time import JUMP_HOLD_S
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import Authority, Trust
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.contexts import TLSMaterial, TLSSettings
from pyconsul_agent.tls.pem import certificates as der_of
from pyconsul_agent.tls.stream import upgrade_to_tls
from tests.sim.enrollment_support import ROUTES, YEAR_S, connect, is_cut, remove, rotate, simulate


def credentials_request(name, role, key, ttl_s=YEAR_S):
    return {"Subject": name, "Role": role, "TTL": ttl_s, "CSR": create_signing_request(key, "credentials")}


async def issue(site, name, role, key=None, **options):
    key = key or issuing.make_key()
    credentials = await site.ok(f"POST {ROUTES}credentials", credentials_request(name, role, key, **options))
    site.secrets |= {credentials["GossipKey"], credentials["AgentToken"]} - {""}
    return credentials | {"Key": key}


async def at_server_port(site, server, credentials):
    trust = Trust(authorities=(Authority(certificate=credentials["Authority"]),))
    return await connect(site, server, trust, credentials["Certificate"], issuing.key_pem(credentials["Key"]))


async def connect_https(site, node, credentials):
    pair = der_of(credentials["Certificate"]), issuing.key_pem(credentials["Key"])
    context = TLSMaterial(TLSSettings(), der_of(credentials["Authority"]), *pair).client(check_hostname=True)
    return await upgrade_to_tls(
        await open_stream(site.env.net, node.ip, 8501, timeout_s=1), context, server_name="localhost"
    )


async def current(site):
    machines = (await site.ok(f"GET {ROUTES}machines"))["Machines"]
    return {machine["Name"]: machine["Current"] for machine in machines if "Ends" in machine}


def test_agent_credentials_grant_client_access_until_removed():
    async def scenario(site):
        server = await site.found()
        credentials = await issue(site, "real", "consul")
        assert (credentials["Servers"], credentials["Ends"]) == (["10.0.0.1:8301"], site.now + YEAR_S)
        for name, status in (("real", 200), ("n1", 403)):
            node = {"Node": name, "Address": "10.0.0.9"}
            assert (await site.said("PUT /v1/catalog/register", node, token=credentials["AgentToken"]))[0] == status
        renewed_credentials = await issue(site, "real", "consul", credentials["Key"])
        connections = [
            await at_server_port(site, server, issued_credentials)
            for issued_credentials in (credentials, renewed_credentials)
        ]
        assert [await is_cut(connection) for connection in connections] == [False, False]
        await remove(site, "real")
        assert [await is_cut(connection) for connection in connections] == [True, True]
        assert (await site.said("GET /v1/acl/token/self", token=credentials["AgentToken"]))[0] == 403
        await site.settled()
        assert (
            "was removed"
            in (await site.said(f"POST {ROUTES}credentials", credentials_request("x", "consul", credentials["Key"])))[1]
        )

    simulate(scenario)


@pytest.mark.gate
def test_user_credentials_grant_only_https_and_are_removed_in_isolation():
    async def scenario(site):
        site.flags = {"ports": {"dns": -1, "https": 8501, "grpc": -1}, "tls": {"https": {"verify_incoming": True}}}
        nodes = [await site.found(), await site.join(await site.token())]
        await issue(site, "real", "consul")
        credentials = await issue(site, "ann", "https")
        assert [credentials[field] for field in ("GossipKey", "AgentToken", "DNSToken")] == ["", "", ""]
        assert "agent of ann" not in (await site.said("GET /v1/acl/tokens"))[1]
        assert await is_cut(await at_server_port(site, nodes[0], credentials))
        connections = [await connect_https(site, node, credentials) for node in nodes]
        assert [await is_cut(connection) for connection in connections] == [False, False]
        assert (await remove(site, "ann"))["Stage"] == ""
        connections += [await connect_https(site, node, credentials) for node in nodes]
        assert [await is_cut(connection) for connection in connections] == [True] * 4
        assert [await is_cut(await connect_https(site, node, credentials)) for node in nodes] == [True, True]
        assert await current(site) == {"real": True}

    simulate(scenario)


@pytest.mark.gate
def test_rotation_lists_invalidated_credentials_without_waiting():
    async def scenario(site):
        await site.found()
        real, _ = await issue(site, "real", "consul"), await issue(site, "ann", "https")
        member = site.cluster.add("real", "10.0.0.9", encrypt=real["GossipKey"], retry_join=real["Servers"])
        member.start()
        await asyncio.sleep(2)
        assert site.cluster.leader.statuses()["real"] == "alive"
        await rotate(site, "gossip")
        assert await current(site) == {"ann": True, "real": False}
        assert (
            "in progress"
            in (await site.said(f"POST {ROUTES}credentials", credentials_request("real", "consul", real["Key"])))[1]
        )
        await site.settled(5)
        await asyncio.sleep(15)
        diagnosis = (await site.said("GET /v1/status/diagnosis"))[1]
        assert "credentials-expired" in diagnosis and "certificate of real" in diagnosis and "of ann" not in diagnosis
        await issue(site, "real", "consul", real["Key"])
        assert await current(site) == {"ann": True, "real": True}
        await rotate(site, "ca")
        assert await current(site) == {"ann": False, "real": False}

    simulate(scenario)


@pytest.mark.heavy
def test_credentials_expire_before_ca_replacement():
    async def scenario(site):
        await site.found()
        expires_at = (await issue(site, "ann", "https", ttl_s=9 * YEAR_S))["Ends"]
        site.jump(expires_at - site.now - 10)
        await asyncio.sleep(5)
        assert await current(site) == {"ann": True}
        await asyncio.sleep(6)
        await asyncio.sleep(JUMP_HOLD_S)
        assert any("rotation: stage=spread" in line for line in site.log)

    simulate(scenario)


def test_credentials_cannot_impersonate_or_enroll():
    async def scenario(site):
        server = await site.found()
        key, new = (await issue(site, "ann", "https"))["Key"], issuing.make_key()
        for body, cause in (
            (credentials_request("N1", "consul", new), "the name n1 is taken"),
            (credentials_request("Ann", "https", new), "the name ann is taken"),
            (credentials_request("ann", "consul", key), "keep the same name and role"),
            (
                credentials_request("x", "consul", issuing.load_key(site.read(server, "enrollment.key"))),
                "belongs to n1",
            ),
            (credentials_request("x", "server", new), "the role consul or https"),
            (credentials_request('x" {', "consul", new), "a name of up to 128"),
            (credentials_request("x", "consul", new, 0), "a TTL of at least"),
            (credentials_request("x", "consul", new) | {"CSR": "none"}, "is malformed"),
        ):
            assert cause in (await site.said(f"POST {ROUTES}credentials", body))[1]
        agent_token = site.grant(server)["AgentToken"]
        assert (
            await site.said(f"POST {ROUTES}credentials", credentials_request("x", "consul", new), token=agent_token)
        )[0] == 403
        node = site.add(await site.token(), name="ann")
        site.files(node).make_dirs(DATA_DIR)
        site.files(node).write_atomic(f"{DATA_DIR}/enrollment.key", issuing.key_pem(key).encode())
        assert "was issued by `cluster credentials`" in await site.refusal(node)

    simulate(scenario)

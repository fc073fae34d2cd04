"""`-init` and `-join-token`: what a machine gets, what it does not get, and what is refused."""

import asyncio
import errno
import json

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import GrantRequest
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.certificates import read_certificate
from pyconsul_agent.wire.join_token import parse_join_token, secret_digest
from tests.sim.enrollment_support import ROUTES, simulate


@pytest.mark.heavy
def test_enrolled_cluster_denies_outsiders_and_survives_founder_loss():
    async def scenario(site):
        first, *_, client = await site.whole()
        assert (await site.said("PUT /v1/kv/a", "1", at=client, token=""))[0] == 403
        assert (await site.said("PUT /v1/acl/bootstrap", at=client, token=""))[0] == 403
        site.cluster.add("stranger", "10.0.0.99", retry_join=[first.ip]).start()
        await asyncio.sleep(10)
        assert "stranger" not in first.statuses()
        first.kill()
        await site.serving(client)
        first.init = False
        first.start()
        await site.serving(first)

    simulate(scenario)


@pytest.mark.gate
def test_server_secrets_never_reach_clients_or_responses():
    async def scenario(site):
        server = await site.found()
        token = await site.token()
        client = await site.join(token)
        trust = site.grant(server)["Trust"]
        ca_key = trust["Authorities"][0]["Key"].splitlines()[1]
        files = site.files(client)
        paths = [f"{DATA_DIR}/{name}" for name in files.list_dir(DATA_DIR)]
        disk_text = b"".join(files.read(path) for path in paths if files.is_file(path)).decode()
        assert [secret for secret in (site.admin, ca_key, trust["Seeds"][0], token) if secret in disk_text] == []
        assert read_certificate(client.agent._tls.now.rpc_certificate).names == ("client.dc1.consul", "localhost")
        assert (await site.said("GET /v1/acl/tokens", token=token))[0] == 403
        agent_token = site.grant(client)["AgentToken"]
        assert (await site.said(f"POST {ROUTES}tokens", {"Subject": "server", "TTL": 9}, token=agent_token))[0] == 403
        assert (await site.said("PUT /v1/catalog/register", {"Node": "n1", "Address": "1.1.1.1"}, token=agent_token))[
            0
        ] == 403
        for path in ("agent/self", "kv/?recurse", "changes", "operator/enrollment/tokens"):
            status, text = await site.said(f"GET /v1/{path}")
            assert status == 200, path
            assert [
                secret for secret in (ca_key, trust["Seeds"][0], trust["GossipKeys"][0], token) if secret in text
            ] == []
        status, text = await site.said("GET /v1/operator/keyring")
        assert status == 500 and "n2: Enrollment manages the gossip keys" in text

    simulate(scenario)


@pytest.mark.heavy
def test_failed_enrollment_names_its_cause_and_can_be_retried():
    async def scenario(site):
        await site.found()
        expired, used_token, revoked_token, valid_token = [
            await site.token(**options) for options in ({"TTL": 1}, {"Uses": 1}, {}, {})
        ]
        await site.join(used_token)
        tokens_by_id = {row["ID"]: row for row in (await site.ok(f"GET {ROUTES}tokens"))["Tokens"]}
        assert sorted((row["Uses"], row["UsesMax"]) for row in tokens_by_id.values()) == [(0, 0), (0, 0), (1, 1)]
        await site.ok(f"DELETE {ROUTES}tokens", {"Subject": secret_digest(parse_join_token(revoked_token).secret)[:12]})
        foreign = replace(parse_join_token(valid_token), authority="0" * 64).text()
        node = site.add(valid_token)
        for token, flags, cause in (
            (expired, {}, "has expired: create a new one"),
            (used_token, {}, "is used up: create a new one"),
            (revoked_token, {}, "was revoked: create a new one"),
            (foreign, {}, "server belongs to another cluster"),
            (valid_token, {"node_name": "N2"}, "the name n2 is taken"),
            (valid_token, {"node_name": 'a" {'}, "choose one with -node"),
            (valid_token, {"datacenter": "dc2"}, "check -datacenter"),
            (valid_token, {"retry_join": []}, "needs -retry-join"),
            (valid_token, {"retry_join": ["10.0.0.77"], "retry_max": 1}, "cannot enroll at 10.0.0.77:8300"),
        ):
            before, node.join_token = node.flags, token
            node.flags = before | flags
            assert cause in await site.refusal(node)
            node.flags = before
        node.host.wall_offset_s += 7200
        assert "s ahead of that of the server at" in await site.refusal(node)
        node.host.wall_offset_s -= 7200
        node.host.disk.fail("write", errno.ENOSPC, prefix=f"{DATA_DIR}/")
        assert "no space left" in await site.refusal(node)
        node.start()
        await site.serving(node)

    simulate(scenario)


def test_client_token_cannot_enroll_server():
    async def scenario(site):
        await site.found()
        node = site.add(replace(parse_join_token(await site.token()), role="server").text())
        assert "cannot enroll as a server" in await site.refusal(node)
        assert len(site.grant(site.cluster.leader)["Trust"]["Servers"]) == 1

    simulate(scenario)


@pytest.mark.gate
def test_enrollment_rejects_wrong_secret_unknown_key_and_csr_for_other_server(monkeypatch):
    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token())
        await asyncio.sleep(30)
        authorities = [parse_join_token(await site.token()).authority]

        def ask(key, **request):
            exchange = EnrollmentClient(site.env.net, site.env.clock, key, "server.dc1.consul")
            return exchange.ask(server.ip, 8300, GrantRequest(**request), authorities=authorities, wrong_clock=str)

        index_before = server.raft.last_index
        assert "unknown" in (await ask(issuing.make_key(), name="x", secret=bytes(24))).refusal
        assert "does not know this machine" in (await ask(issuing.make_key(), name="n2")).refusal
        assert server.raft.last_index == index_before
        key = issuing.load_key(site.read(client, "enrollment.key"))
        assert (await ask(key, name="n2")).grant.role == "client"
        for_another = certificates.create_signing_request(key, "0" * 64)
        monkeypatch.setattr(certificates, "create_signing_request", lambda key, server: for_another)
        with pytest.raises(RPCError, match="is for another server"):
            await ask(key, name="n2")

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("role", ["founder", "server", "client"])
def test_enrollment_recovers_from_power_loss_at_any_step(role):
    async def scenario(site):
        if role != "founder":
            await site.found()
        node = site.add(None if role == "founder" else await site.token(role, Uses=1))
        for step in range(24):
            node.start()
            await asyncio.sleep(0.001 * 1.4**step)
            node.kill(power_loss=True)
        node.start()
        await asyncio.sleep(10)
        await site.serving(node)
        assert 1 not in node.exit_codes
        assert not json.loads(site.read(node, "enrollment.json"))["Founding"]

    simulate(scenario)

"""Rotations fail no request and strand nobody; a removed machine stays out, whatever it holds."""

import asyncio

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.cli.installer.systemd import Unit
from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.renewal import Renewal
from pyconsul_agent.ops.cluster.enrollment.server.machine_list import MachineList
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.agreed_time import JUMP_HOLD_S
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import Authority, Trust
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.pem import certificates as der_of
from pyconsul_agent.wire.join_token import parse_join_token
from tests.sim.enrollment_support import ROUTES, YEAR_S, connect, is_cut, remove, rotate, simulate, trust_secrets


@pytest.fixture
def stubborn(monkeypatch):
    """Agents go on when they are told of their removal, as a stolen one would."""
    init = Renewal.__init__
    monkeypatch.setattr(Renewal, "__init__", lambda self, *args: init(self, *args[:-1], lambda error: None))


@pytest.mark.heavy
@pytest.mark.parametrize("subject", ["gossip", "ca"])
def test_rotation_replaces_secret_without_failed_requests(subject):
    async def scenario(site):
        nodes = await site.whole()
        before, token, log_start = trust_secrets(site, nodes[0]), await site.token(), len(site.log)
        await rotate(site, subject)
        await rotate(site, subject)
        for _ in range(25):
            await asyncio.sleep(0.2)
            for node in nodes:
                await site.ok("PUT /v1/kv/a", "1", at=node)
        await site.settled(1)
        for node in nodes:
            after = trust_secrets(site, node)
            assert [name for name in after if after[name] != before[name]] == [subject]
            assert after == trust_secrets(site, nodes[0]) and len(after[subject]) == 1
        assert [line for line in site.log[log_start:] if "[ERROR]" in line or "[WARN]" in line] == []
        await site.join(token)

    simulate(scenario)


@pytest.mark.heavy
def test_reload_after_rotations_asks_for_no_restart():
    async def scenario(site):
        nodes = await site.whole()
        for subject in ("gossip", "ca"):
            await rotate(site, subject)
            await site.settled(60)
        for node in nodes:
            await node.process.call(node.agent.reload)
        assert [line for line in site.log if "need a restart" in line] == []

    simulate(scenario)


@pytest.mark.heavy
def test_new_ca_signs_only_after_all_live_machines_trust_it():
    async def scenario(site):
        server = await site.found()
        slow = await site.join(await site.token())
        old_grant, key = stored_identity(site.files(slow), DATA_DIR).grant, site.read(slow, "enrollment.key")
        slow.host.disk.full = True
        await rotate(site, "ca")
        await asyncio.sleep(30)
        assert not await is_cut(await connect(site, server, old_grant.trust, old_grant.certificate, key))
        slow.host.disk.full = False
        await site.settled(10)

    simulate(scenario)


@pytest.mark.heavy
def test_join_token_works_at_every_rotation_stage():
    async def scenario(site):
        server = await site.found()
        await rotate(site, "ca")
        for _ in range(50):
            pinned_fingerprint, identity_store = (
                parse_join_token(await site.token()).authority,
                server.server._enrolling._identity_store,
            )
            assert certificates.is_signed_by_known_ca(
                server.agent._tls.now.rpc_certificate, identity_store.trust.succession, [pinned_fingerprint]
            )
            await asyncio.sleep(0.03)
        assert any("stage=done" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_machines_rejoin_after_missed_rotations_without_quorum():
    async def scenario(site):
        first, second, third, client = await site.whole(autopilot={"cleanup_dead_servers": False})
        third.kill()
        client.kill()
        await asyncio.sleep(15)
        for subject in ("ca", "gossip", "ca"):
            await rotate(site, subject)
            await site.settled()
        first.kill()
        second.kill()
        site.jump(YEAR_S)
        for node in (client, third, second):
            node.start()
        await site.serving(second, third, client)
        assert trust_secrets(site, client) == trust_secrets(site, third) == trust_secrets(site, second)

    simulate(scenario)


@pytest.mark.heavy
def test_new_leader_finishes_rotation():
    async def scenario(site):
        nodes = await site.whole()
        before, leader = trust_secrets(site, nodes[0]), site.cluster.leader
        await rotate(site, "ca")
        leader.kill(power_loss=True)
        await site.settled()
        leader.start()
        await site.serving(*nodes)
        assert trust_secrets(site, leader) == trust_secrets(site, nodes[3]) != before

    simulate(scenario)


@pytest.mark.heavy
def test_ca_is_repeatedly_replaced_before_expiry():
    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token())
        ca_history = trust_secrets(site, client)["ca"]
        for _ in range(2):
            site.jump(3 * YEAR_S + 86400)
            await site.serving(server, client)
            assert trust_secrets(site, client)["ca"] == ca_history[-1:], "a clock that has just jumped replaces no CA"
            await asyncio.sleep(JUMP_HOLD_S + 10)
            await site.serving(server, client)
            ca_history += trust_secrets(site, client)["ca"]
        assert (
            len({certificates.ca_fingerprint(Authority(certificate=pem)) for pem in ca_history}) == len(ca_history) == 3
        )

    simulate(scenario)


@pytest.mark.heavy
def test_removed_client_cannot_reconnect(stubborn):
    async def scenario(site):
        server = await site.found()
        token = await site.token()
        client, other = await site.join(token), await site.join(await site.token())
        grant, key = stored_identity(site.files(client), DATA_DIR).grant, site.read(client, "enrollment.key")
        archive = await site.snapshot()
        connection = await connect(site, server, grant.trust, grant.certificate, key)
        assert not await is_cut(connection)
        await remove(site, "n2")
        assert await is_cut(connection)
        await site.settled(20)
        assert "n2" not in server.statuses()
        assert not set(trust_secrets(site, other)["gossip"]) & set(trust_secrets(site, client)["gossip"])
        await asyncio.sleep(20)
        assert "n2" not in server.statuses() and await site.ok("GET /v1/catalog/node/n2") is None
        assert "was revoked" in await site.refusal(site.add(token))
        await site.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(20)
        assert await is_cut(await connect(site, server, grant.trust, grant.certificate, key))
        assert (await site.said("GET /v1/acl/token/self", token=grant.agent_token))[0] == 403
        assert "was revoked" in await site.refusal(site.add(token))
        await site.serving(other)

    simulate(scenario)


@pytest.mark.heavy
def test_machine_catches_up_on_missed_removal(stubborn):
    async def scenario(site):
        server = await site.found()
        removed_client, absent = await site.join(await site.token()), await site.join(await site.token())
        absent.kill()
        await asyncio.sleep(10)
        await remove(site, removed_client.name)
        await site.settled()
        await asyncio.sleep(40)  # until gossip has forgotten that it died
        site.world.network.cut(absent.host, server.host)
        absent.start()
        await site.cluster.until("they meet", lambda: absent.running and removed_client.name in absent.statuses(), 60)
        site.cluster.heal()
        await site.cluster.until("the new key", lambda: trust_secrets(site, absent) == trust_secrets(site, server), 60)
        await absent.agent.delegate.lan.join([server.ip])
        await site.cluster.until("it is passed on", lambda: removed_client.name in server.statuses(), 1)
        await site.cluster.until("it is pruned", lambda: removed_client.name not in server.statuses(), 30)
        assert await site.ok(f"GET /v1/catalog/node/{removed_client.name}") is None

    simulate(scenario)


def test_service_certificate_is_not_accepted_as_agent():
    async def scenario(site):
        server = await site.found()
        trust = stored_identity(site.files(server), DATA_DIR).grant.trust
        await asyncio.sleep(5)
        leaf = await site.ok("GET /v1/agent/connect/ca/leaf/web")
        assert await is_cut(await connect(site, server, trust, leaf["CertPEM"], leaf["PrivateKeyPEM"]))

    simulate(scenario)


@pytest.mark.heavy
def test_removed_machine_stops_and_frees_its_name():
    async def scenario(site):
        await site.found()
        client = await site.join(await site.token())
        await remove(site, "n2")
        await site.join(await site.token(), name="n2")
        assert client.exit_codes == [EXIT_REMOVED]
        assert f"RestartPreventExitStatus={EXIT_REMOVED}\n" in Unit(program=("pyconsul",), flags=()).text()
        assert "this machine was removed from the cluster" in await site.refusal(client)

    simulate(scenario)


@pytest.mark.heavy
def test_removed_leader_gets_no_new_secret_and_loses_ca(stubborn):
    async def scenario(site):
        first, second, third, client = await site.whole()
        assert site.cluster.leader is first
        operator_token = await site.ok("PUT /v1/acl/token", {"Description": "of the operator"})
        admin, token, old = site.admin, await site.token("server"), stored_identity(site.files(first), DATA_DIR).grant
        old_agent_token, key = site.grant(client)["AgentToken"], issuing.make_key()
        forged_credentials = [
            (old.trust, certificates.sign(old.trust, role, key.public_key(), old.ends), issuing.key_pem(key))
            for role in ("server", "client")
        ]
        connections = [await connect(site, second, *forgery) for forgery in forged_credentials]
        removal = await remove(site, "n1", at=second)
        assert removal["ExposedTokens"] == {operator_token["AccessorID"]: "of the operator"}
        assert [await is_cut(connection) for connection in connections] == [True, True]
        assert len(site.cluster.leader.raft.configuration()[0].servers) == 2
        assert "being replaced" in (await site.said(f"POST {ROUTES}tokens", {"Subject": "client", "TTL": 9}))[1]
        await site.settled(20)
        assert "n1" not in site.cluster.leader.statuses()
        assert len(site.cluster.leader.raft.configuration()[0].servers) == 2
        await asyncio.sleep(30)
        new = stored_identity(site.files(second), DATA_DIR).grant.trust
        leaked_text = site.read(first, "enrollment.json") + "".join(
            row.value for row in first.server._core.store.tables.system_metadata.scan()
        )
        assert [
            new_secret
            for new_secret in (*new.gossip_keys, *new.seeds, new.authorities[0].key[40:80])
            if new_secret in leaked_text
        ] == []
        for _, certificate, pem in forged_credentials:
            assert await is_cut(await connect(site, second, new, certificate, pem))
        for secret in (admin, old_agent_token, old.dns_token):
            assert (await site.said("GET /v1/acl/token/self", token=secret))[0] == 403
        assert len((await site.ok("GET /v1/operator/raft/configuration"))["Servers"]) == 2
        assert "was revoked" in await site.refusal(site.add(token, retry_join=[second.ip]))
        await site.serving(second, third, client)

    simulate(scenario)


@pytest.mark.heavy
def test_request_to_remove_leader_gets_response_over_slow_link():
    async def scenario(site):
        leader, second, *_ = await site.whole()
        assert site.cluster.leader is leader
        site.world.network.set_link(leader.host, second.host, latency_s=0.15, latency_s_max=0.2)
        assert (await remove(site, leader.name, at=second))["Stage"]

    simulate(scenario)


@pytest.mark.heavy
def test_removal_rejects_quorum_loss_and_unknown_name():
    async def scenario(site):
        _, _, third, client = await site.whole(autopilot={"cleanup_dead_servers": False})
        third.kill()
        await asyncio.sleep(15)
        for name, cause in (("n2", "no quorum"), ("n9", "no machine of that name"), ("n4", "its own removal")):
            assert cause in (await site.said(f"DELETE {ROUTES}machines", {"Subject": name}, at=client))[1]
        await remove(site, "n3")
        await site.settled()
        await site.join(await site.token("server"), name="n3")
        await asyncio.sleep(25)
        assert await site.voters() == ["n1", "n2", "n3"]

    simulate(scenario)


@pytest.mark.heavy
def test_removing_reaped_server_removes_raft_voter():
    async def scenario(site):
        *survivors, dead, client = await site.whole(autopilot={"cleanup_dead_servers": False}, log_level="INFO")
        for node in (*survivors, dead, client):
            node.kill()
        for node in survivors:
            node.start()
        await site.serving(*survivors)
        await site.ok("PUT /v1/catalog/deregister", {"Node": dead.name})
        assert await site.voters() == ["(unknown)", "n1", "n2"]
        await remove(site, dead.name)
        assert await site.voters() == ["n1", "n2"]

    simulate(scenario)


@pytest.mark.heavy
def test_machines_enrolled_after_snapshot_survive_restore():
    async def scenario(site):
        await site.found()
        archive = await site.snapshot()
        nodes = [await site.join(await site.token(role)) for role in ("server", "client")]
        await rotate(site, "ca")
        await site.settled()
        await site.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(45)
        for node in nodes:
            assert (await site.said("GET /v1/acl/token/self", token=site.grant(node)["AgentToken"]))[0] == 200

    simulate(scenario)


def test_machine_certificate_cannot_act_as_successor_ca():
    authority, key, forged_key = certificates.make_authority(0, 1), issuing.make_key(), issuing.make_key()
    trust = Trust(datacenter="dc1", domain="consul", authorities=(authority,))
    client_certificate = certificates.sign(trust, "client", key.public_key(), 9)
    posing = replace(trust, authorities=(Authority(certificate=client_certificate, key=issuing.key_pem(key)),))
    (forged_certificate,) = der_of(certificates.sign(posing, "server", forged_key.public_key(), 9))
    fingerprints = [certificates.ca_fingerprint(authority)]
    assert certificates.is_signed_by_known_ca(der_of(client_certificate)[0], [authority.certificate], fingerprints)
    assert not certificates.is_signed_by_known_ca(
        forged_certificate, [authority.certificate, client_certificate], fingerprints
    )


@pytest.mark.heavy
def test_server_does_not_return_to_raft_while_its_removal_is_published(monkeypatch):
    publish = MachineList.publish

    async def publish_slowly(self, trust):
        await asyncio.sleep(3)
        await publish(self, trust)

    async def scenario(site):
        first = await site.found()
        site.add(await site.token("server")).start()  # it still changes its tags, and a new leader promotes at once
        await site.cluster.until("n2 joins", lambda: any("EventMemberJoin: n2" in line for line in site.log), 60)
        monkeypatch.setattr(MachineList, "publish", publish_slowly)
        await remove(site, "n2")
        await site.serving(first)
        assert await site.voters() == ["n1"]

    simulate(scenario, seed=0)

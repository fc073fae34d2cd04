"""What a stolen client, a flood of wrong tokens, a restore, a wrong clock and a full disk cannot do to the cluster."""

import asyncio
import contextlib

import pytest

from pyconsul_agent.app.exit_codes import EXIT_REMOVED
from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, exchange
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.enrollment import GRANT, GREET, GrantRequest
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.stream import upgrade_to_tls
from pyconsul_agent.wire.join_token import parse_join_token, secret_digest
from pyconsul_agent.wire.netrpc import FirstByte
from tests.sim.enrollment_support import ROUTES, connect, is_cut, remove, rotate, simulate, trust_secrets


@pytest.fixture
def sent(monkeypatch):
    """(method, host, request) of each call of the exchange."""
    calls, call = [], exchange._call

    def noting(reader, writer, method, request):
        calls.append((method, writer.get_extra_info("peername")[0], request))
        return call(reader, writer, method, request)

    monkeypatch.setattr(exchange, "_call", noting)
    return calls


@pytest.mark.gate
def test_join_secret_goes_only_to_verified_server_and_private_key_stays_local(sent):
    async def scenario(site):
        server = await site.found()
        token = await site.token()
        client, foreign = await site.join(token), await site.found()
        assert "server belongs to another cluster" in await site.refusal(site.add(token, retry_join=[foreign.ip]))
        identity_store = server.server._enrolling._identity_store
        sent_before = len(sent)
        client_certificate = certificates.sign(
            identity_store.trust, "client", identity_store.key.public_key(), site.now + 999
        )
        identity_store._apply_grant(replace(identity_store.identity.grant, certificate=client_certificate))
        assert "server's certificate is for client.dc1.consul" in await site.refusal(site.add(token))
        assert [call for call in sent[sent_before:] if call[0] is GRANT and call[2].secret] == []
        assert {method for method, host, _ in sent if host == foreign.ip} == {GREET}
        key = site.read(client, "enrollment.key").splitlines()[1]
        rows = "".join(row.value for row in server.server._core.store.tables.system_metadata.scan())
        assert key not in rows + "".join(request.csr for method, _, request in sent if method is GRANT)

    simulate(scenario)


@pytest.mark.heavy
def test_client_impersonating_server_is_rejected():
    async def scenario(site):
        server = await site.found()
        stolen, client = await site.join(await site.token()), await site.join(await site.token())
        grant, key = stored_identity(site.files(stolen), DATA_DIR).grant, site.read(stolen, "enrollment.key")
        assert await is_cut(await connect(site, server, grant.trust, grant.certificate, key, FirstByte.RAFT))
        received, first_bytes = [], []

        async def listen(reader, writer):
            first_bytes.append(await reader.readexactly(1))
            with contextlib.suppress(OSError):
                context, hello = stolen.agent._tls.now.rpc_anonymous, await reader.read(9999)
                reader, writer = await upgrade_to_tls((reader, writer), context, server_side=True, received=hello)
                received.append(await reader.read(9999))
            writer.transport.abort()

        listener = await serve_streams(make_env(site.world, stolen.host).net, listen, stolen.ip, 8300)
        lan = stolen.agent.delegate.lan
        await lan.set_tags({**server.agent.delegate.lan.local_member().tags, "id": lan.local_member().tags["id"]})
        await asyncio.sleep(2)
        router = client.agent.delegate._router
        assert router._list.set_order(sorted(router.servers, key=lambda candidate: candidate.name != stolen.name))
        await site.ok("PUT /v1/kv/a", "1", at=client)
        await asyncio.sleep(70)
        assert bytes([FirstByte.TLS]) in first_bytes
        assert [data for data in received if data and not data.endswith(b"Enrollment.Greet\x80")] == []
        assert len(server.raft.configuration()[0].servers) == 1
        assert [instance["Node"] for instance in await site.ok("GET /v1/catalog/service/consul")] == ["n1"]
        await listener.close()

    simulate(scenario)


def test_client_tokens_only_read_catalog_and_write_own_node():
    async def scenario(site):
        await site.found()
        grant = site.grant(await site.join(await site.token()))
        await site.ok("PUT /v1/kv/a", "1")
        service = {"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "web"}}
        for token in (grant["AgentToken"], grant["DNSToken"]):
            assert '"consul"' in (await site.said("GET /v1/catalog/services", token=token))[1]
            for line, body in (
                ("GET /v1/kv/a", None),
                ("GET /v1/snapshot", None),
                ("GET /v1/acl/tokens", None),
                ("GET /v1/agent/connect/ca/leaf/web", None),
                ("PUT /v1/catalog/register", service),
                ("PUT /v1/catalog/deregister", {"Node": "n1"}),
                ("PUT /v1/agent/force-leave/n1", None),
                (f"GET {ROUTES}machines", None),
            ):
                assert (await site.said(line, body, token=token))[0] == 403, line

    simulate(scenario)


@pytest.mark.heavy
def test_invalid_token_flood_causes_no_writes_logs_or_lockout():
    async def scenario(site):
        server = await site.found()
        token, key = await site.token(), issuing.make_key()
        await asyncio.sleep(10)

        async def guess(number):
            env = make_env(site.world, site.world.host(f"10.0.1.{1 + number % 4}"))
            request = GrantRequest(name=f"x{number}", secret=number.to_bytes(24))
            asking = EnrollmentClient(env.net, env.clock, key, "server.dc1.consul")
            authorities = [parse_join_token(token).authority]
            return (await asking.ask(server.ip, 8300, request, authorities=authorities, wrong_clock=str)).refusal

        index_before, log_start = server.raft.last_index, len(site.log)
        (refusal,) = set(await asyncio.gather(*map(guess, range(200))))
        assert "unknown or was revoked" in refusal and server.raft.last_index == index_before
        assert [line for line in site.log[log_start:] if "[DEBUG]" not in line] == []
        await asyncio.gather(site.join(token), *map(guess, range(100)))

    simulate(scenario)


@pytest.mark.parametrize("end", ["revoked", "used up"])
def test_restore_does_not_revive_revoked_or_used_join_token(end):
    async def scenario(site):
        await site.found()
        token = await site.token(Uses=1)
        archive = await site.snapshot()
        if end == "revoked":
            await site.ok(f"DELETE {ROUTES}tokens", {"Subject": secret_digest(parse_join_token(token).secret)[:12]})
        else:
            await site.join(token)
        await site.ok("PUT /v1/snapshot", archive)
        assert "was revoked" in await site.refusal(site.add(token))

    simulate(scenario)


@pytest.mark.gate
def test_immediate_restore_does_not_undo_removal():
    async def scenario(site):
        await site.found()
        client = await site.join(await site.token())
        archive = await site.snapshot()
        await remove(site, client.name)
        await site.ok("PUT /v1/snapshot", archive)
        await site.settled()
        assert client.exit_codes == [EXIT_REMOVED]

    simulate(scenario)


@pytest.mark.heavy
def test_slow_server_clock_issues_no_expired_certificate():
    async def scenario(site):
        _, second, third, client = await site.whole(enrollment={"certificate_ttl": "30s"}, log_level="INFO")
        second.host.wall_offset_s = third.host.wall_offset_s = site.offset_s - 3600
        for _ in range(60):
            await asyncio.sleep(1)
            assert site.is_current(client)
        assert any("s ahead of that of the server at" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_client_with_full_disk_during_rotation_rejoins():
    async def scenario(site):
        server = await site.found()
        client = await site.join(await site.token())
        before, client.host.disk.full = trust_secrets(site, client), True
        await rotate(site, "ca")
        await site.settled(300)
        await site.ok("PUT /v1/kv/a", "1", at=client)
        assert trust_secrets(site, client) == before and any("cannot store the enrollment" in line for line in site.log)
        client.kill(power_loss=True)
        client.host.disk.full = False
        client.start()
        await site.serving(client)
        assert trust_secrets(site, client) == trust_secrets(site, server) != before

    simulate(scenario)


@pytest.mark.heavy
def test_unresponsive_leader_is_replaced_within_1500ms():
    async def scenario(site):
        await site.whole(log_level="INFO")
        for _ in range(5):
            silent = site.cluster.leader
            silent.process.pause()
            await site.cluster.until("another leader", lambda: site.cluster.leader, 1.5)
            silent.process.resume()
            await asyncio.sleep(4)

    simulate(scenario)


@pytest.mark.heavy
def test_autopilot_cleanup_keeps_server_enrolled():
    async def scenario(site):
        dead, *_ = await site.whole(log_level="INFO")
        dead.kill()
        await site.cluster.ready()
        await site.join(await site.token("server"), retry_join=[site.cluster.leader.ip])
        await asyncio.sleep(40)
        assert await site.voters() == ["n2", "n3", "n5"]
        machines = (await site.ok(f"GET {ROUTES}machines"))["Machines"]
        assert [machine["Name"] for machine in machines if not machine["Alive"]] == ["n1"]
        await remove(site, "n1")
        await site.settled()
        assert len(site.grant(site.cluster.leader)["Trust"]["Servers"]) == 3

    simulate(scenario)


def test_init_is_idempotent():
    async def scenario(site):
        server = await site.found()
        await site.serving(server)
        before = site.grant(server)["Trust"], site.admin
        await server.stop()
        server.start()
        await site.cluster.ready()
        assert (site.grant(server)["Trust"], site.admin) == before
        assert await site.said("GET /v1/kv/up?raw") == (200, "1")

    simulate(scenario)

"""Changes to a running enrolled cluster: a new admin.token, the promotion of a client, and extra HTTPS names."""

import asyncio
import json

import pytest
from cryptography import x509

from pyconsul_agent.config.https_names import check_https_names
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.wire.backup import public_key_of
from tests.sim.enrollment_support import ROUTES, rotate, simulate, trust_secrets
from tests.sim.fleet_support import accepted_credentials, copy_credentials, list_machines
from tests.sim.takeover_support import QUIET, restore, wait_until_leader


@pytest.mark.heavy
def test_rotated_admin_token_survives_restart_and_restore():
    async def scenario(site):
        server = await site.found(**QUIET)
        client = await site.join(token := await site.token())
        old, before, disk, archive = (
            site.admin,
            trust_secrets(site, server),
            copy_credentials(site, client),
            await site.snapshot(),
        )
        await rotate(site, "admin")
        assert (await site.said("GET /v1/acl/tokens", token=old))[0] == 403
        await asyncio.sleep(1)
        new = site.admin
        assert new != old and trust_secrets(site, server) == before
        assert await accepted_credentials(site, disk) == {"token", "certificate"}
        await site.join(token)
        assert "AdminSalt" not in json.loads(site.read(server, "enrollment.json"))["Grant"]["Trust"]
        assert json.loads(site.read(client, "enrollment.extras"))["Trust"] == {}
        await server.stop()
        server.start()
        await wait_until_leader(site, server)
        await site.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(2)
        assert site.admin == new
        assert [(await site.said("GET /v1/acl/tokens", token=secret))[0] for secret in (old, new)] == [403, 200]

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("terms", [{}, {"RetireAfter": 60}], ids=["ordinary", "ephemeral"])
def test_server_token_promotes_client_in_place(terms):
    async def scenario(site):
        await site.found(**QUIET)
        await site.join(await site.token("server"))
        node = await site.join(await site.token(**terms))
        identity_before, archive = (
            [site.read(node, name) for name in ("enrollment.key", "node-id")],
            await site.snapshot(),
        )
        await node.stop()
        node.flags["server"], node.join_token = True, await site.token("server", TTL=1)
        await asyncio.sleep(2)
        assert "cannot promote this client to a server: the join token has expired" in await site.refusal(node)
        node.join_token = await site.token("server", Uses=1)
        node.start()
        await site.serving(node)
        await asyncio.sleep(20)
        assert await site.voters() == ["n1", "n2", "n3"]
        assert [site.read(node, name) for name in ("enrollment.key", "node-id")] == identity_before
        assert site.read(node, "admin.token").strip() == site.admin
        await site.ok("PUT /v1/snapshot", archive)
        await node.stop()
        node.join_token = None
        node.start()
        await site.serving(node)
        machine = (await list_machines(site))["n3"]
        assert machine["Role"] == "server" and "RetireAfter" not in machine

    simulate(scenario)


@pytest.mark.heavy
def test_promotion_survives_restore_of_older_snapshot():
    async def scenario(site):
        first = await site.found(**QUIET)
        node = await site.join(await site.token())
        archive = await site.snapshot()
        await node.stop()
        node.flags["server"], node.join_token = True, await site.token("server")
        node.start()
        await site.serving(node)
        await asyncio.sleep(20)
        first.kill()
        await asyncio.sleep(5)
        await wait_until_leader(site, restore(site, site.add(), archive))
        await site.serving(node, within_s=90)
        assert (await list_machines(site))["n2"]["Role"] == site.grant(node)["Role"] == "server"

    simulate(scenario)


@pytest.mark.gate
def test_certificate_https_names_come_only_from_server_config():
    async def scenario(site):
        server = await site.found(enrollment={"https_names": ["consul.service.consul", "192.0.2.7"]})
        client = await site.join(await site.token(), enrollment={"https_names": ["bank.example"]})
        for node, role in ((server, "server"), (client, "client")):
            certificate = x509.load_pem_x509_certificate(site.grant(node)["Certificate"].encode())
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert names.get_values_for_type(x509.DNSName) == [
                f"{role}.dc1.consul",
                "localhost",
                "consul.service.consul",
            ]
            assert "192.0.2.7" in map(str, names.get_values_for_type(x509.IPAddress))

    simulate(scenario)


@pytest.mark.parametrize(
    "name",
    [
        *("Server.DC1.consul", "*.dc1.consul", "n1.server.dc1.consul", "https.dc1.consul"),
        *("", "a b", "a:8501", "bü.de", "10.0.0.256", "10.0.1", "fe80::1%eth0"),
    ],
)
def test_malformed_and_reserved_https_names_are_rejected(name):
    check_https_names(["*.service.consul", "consul.service.dc1.consul", "::1"], "dc1", "consul.")
    with pytest.raises(ConfigError, match="https_names"):
        check_https_names([name], "dc1", "consul.")


@pytest.mark.heavy
@pytest.mark.parametrize("ahead_s", [7200, -7200], ids=["fast", "slow"])
def test_join_token_expiry_ignores_skewed_leader_clock(ahead_s):
    async def scenario(site):
        leader, other, *_ = await site.whole(**QUIET)
        site.jump(86400)  # the certificates are valid by a slow clock too
        valid, expired = await site.token(), await site.token(TTL=1)
        leader.host.wall_offset_s += ahead_s
        await asyncio.sleep(30)
        assert site.cluster.leader is leader
        await site.join(valid, retry_join=[other.ip])
        assert "has expired" in await site.refusal(site.add(expired, retry_join=[other.ip]))
        join_token = await site.ok(f"POST {ROUTES}tokens", {"Subject": "client", "TTL": 60})
        assert abs(join_token["Ends"] - site.now - 60) <= 2

    simulate(scenario)


@pytest.mark.heavy
def test_promotion_completes_after_lost_response():
    async def scenario(site):
        await site.found(**QUIET)
        node = await site.join(await site.token())
        await node.stop()
        of_client = {name: site.read(node, name) for name in ("enrollment.json", "enrollment.extras")}
        node.flags["server"], node.join_token = True, await site.token("server")
        node.start()
        await site.cluster.until("the promotion", lambda: site.grant(node)["Role"] == "server", 10)
        node.kill()
        for name, text in of_client.items():
            site.files(node).write_atomic(f"{DATA_DIR}/{name}", text.encode())
        del node.flags["server"]
        node.join_token = None
        node.start()
        await asyncio.sleep(40)
        assert await site.voters() == ["n1", "n2"]

    simulate(scenario)


@pytest.mark.gate
def test_restore_across_backup_key_change_revokes_join_tokens():
    async def scenario(site):
        def warnings():
            return sum("revoked the join tokens" in line for line in site.log)

        await site.found()
        token, archive, later_token = await site.token(), await site.snapshot(), await site.token()
        await site.ok("PUT /v1/snapshot", archive)
        await site.join(token)
        assert "by a restore" in await site.refusal(site.add(later_token))
        assert warnings() == 0
        await site.ok(f"PUT {ROUTES}backup-key", {"Subject": public_key_of(bytes(range(32))).hex()})
        await site.ok("PUT /v1/snapshot", archive)
        assert "by a restore" in await site.refusal(site.add(token))
        assert warnings() == 1

    simulate(scenario)

"""A captured request cannot be replayed, machines of 0.3.0 keep working, and newer formats are refused by name."""

import asyncio
import json

import pytest

from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.env import issuing
from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, renewal
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from pyconsul_agent.ops.cluster.enrollment.server.granting import GrantService
from pyconsul_agent.record import replace
from pyconsul_agent.server.metadata_tables import TRUST
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import GrantRequest, Trust
from pyconsul_agent.structs.recovery import RecoveryRequest
from pyconsul_agent.wire.go.gojson_reader import parse
from tests.sim.enrollment_support import ROUTES, rotate, simulate, trust_secrets
from tests.sim.takeover_support import QUIET, restore, wait_until_leader

TRUST_OF_0_3_0 = {
    *("Cluster", "Generation", "Datacenter", "Domain", "Begins", "Authorities", "Succession", "GossipKeys"),
    *("Seeds", "Servers", "Removed", "Leaving", "Stage", "Removal", "Restored"),
}


def request_grant(site, server, node, name=None):
    """Ask for a grant with the key of `node`."""
    key = issuing.load_key(site.read(node, "enrollment.key"))
    exchange = EnrollmentClient(site.env.net, site.env.clock, key, "server.dc1.consul")
    authorities = certificates.ca_fingerprints(site.grant(server)["Trust"]["Succession"])
    return exchange.ask(server.ip, 8300, GrantRequest(name=name or node.name), authorities=authorities, wrong_clock=str)


def as_0_3_0(patch):
    """Make machines sign no nonce, and show no tag that says they would."""
    request_for = certificates.create_signing_request
    patch.setattr(
        certificates, "create_signing_request", lambda key, audience: request_for(key, audience.partition("/")[0])
    )
    patch.setattr(renewal, "PROOF_TAG", "other")


@pytest.mark.gate
def test_replayed_request_is_rejected(monkeypatch):
    async def scenario(site):
        server = await site.found(**QUIET)
        client = await site.join(await site.token())
        client.kill()
        captured_csrs, request_for = [], certificates.create_signing_request

        def first_request(key, audience):
            captured_csrs.append(request_for(key, audience))
            return captured_csrs[0]

        monkeypatch.setattr(certificates, "create_signing_request", first_request)
        assert (await request_grant(site, server, client)).grant.role == "client"
        with pytest.raises(RPCError, match="for another server or connection"):
            await request_grant(site, server, client)

    simulate(scenario)


@pytest.mark.gate
def test_replayed_recovery_request_is_rejected(monkeypatch):
    async def scenario(site):
        server = await site.found(**QUIET)
        key = issuing.load_key(site.read(server, "enrollment.key"))
        exchange = EnrollmentClient(site.env.net, site.env.clock, key, "server.dc1.consul")
        trust = server.server._enrolling._rows.trust()
        captured_csrs = []
        request_for = certificates.create_signing_request

        def first_request(key, audience):
            captured_csrs.append(request_for(key, audience))
            return captured_csrs[0]

        monkeypatch.setattr(certificates, "create_signing_request", first_request)
        report = await exchange.recover(server.ip, 8300, RecoveryRequest(), trust)
        assert report.has_leader
        with pytest.raises(RPCError, match="for another server or connection"):
            await exchange.recover(server.ip, 8300, RecoveryRequest(), trust)

    simulate(scenario)


@pytest.mark.heavy
def test_legacy_proof_works_only_before_upgrade_or_after_rollback(monkeypatch):
    async def scenario(site):
        server = await site.found(**QUIET)
        with monkeypatch.context() as patch:
            as_0_3_0(patch)
            client = await site.join(await site.token())
            client.kill()
        client.start()
        await site.serving(client)
        archive = await site.snapshot()
        await site.ok("PUT /v1/snapshot", archive)
        with monkeypatch.context() as patch:
            as_0_3_0(patch)
            assert "may be a replay" in (await request_grant(site, server, client)).refusal
            assert "may be a replay" in (await request_grant(site, server, server, name="any")).refusal
            client.kill()
            client.start()
            await asyncio.sleep(5)
            await rotate(site, "ca")
            await site.settled(30)
            assert trust_secrets(site, client) == trust_secrets(site, server)

    simulate(scenario)


@pytest.mark.gate
def test_enrollment_works_without_server_nonce(monkeypatch):
    greeting = GrantService._greeting
    monkeypatch.setattr(GrantService, "_greeting", lambda self, peer: replace(greeting(self, peer), nonce=""))

    async def scenario(site):
        await site.found(**QUIET)
        await site.join(await site.token())

    simulate(scenario)


@pytest.mark.gate
def test_restored_state_is_readable_by_0_3_0():
    async def scenario(site):
        server = await site.found(**QUIET)
        archive = await site.snapshot()
        server.kill()
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        identity = json.loads(site.read(new, "enrollment.json"))
        assert set(identity) == {"Name", "Grant", "Servers", "Founding", "JoinTokens", "RestoredFrom"}
        assert set(identity["Grant"]["Trust"]) == TRUST_OF_0_3_0
        assert stored_identity(site.files(new), DATA_DIR).grant.trust.takeover.found_down
        rows = {
            row.key: parse(row.value.encode())
            for row in new.server._core.store.tables.system_metadata.scan()
            if row.key.startswith("pyconsul-enrollment/")
        }
        assert set(rows[TRUST.prefix]) == TRUST_OF_0_3_0
        assert set(rows["pyconsul-enrollment/machine/n2"]) == {"Name", "Role", "Fingerprint", "JoinToken"}

    simulate(scenario)


def test_newer_enrollment_format_is_rejected_wherever_it_is_stored():
    async def scenario(site):
        server = await site.found(**QUIET)
        await server.server._enrolling._rows.put(Trust(format=2))
        assert "trust record has format 2" in (await site.said(f"POST {ROUTES}rotation", {"Subject": "ca"}))[1]
        archive = await site.snapshot()
        server.kill()
        other = site.add()
        site.files(other).write_atomic("/archive", archive)
        other.init_flags = {"restore": "/archive"}
        assert "has format 2, but this release supports up to 1" in await site.refusal(other)
        site.files(server).write_atomic(f"{DATA_DIR}/enrollment.json", b'{"Format": 2, "Other": []}')
        with pytest.raises(ConfigError, match=r"enrollment\.json: it has format 2.*upgrade pyconsul"):
            stored_identity(site.files(server), DATA_DIR)

    simulate(scenario)

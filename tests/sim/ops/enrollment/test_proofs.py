"""A captured request cannot be replayed, and newer formats are refused by name."""

import pytest

from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import GrantRequest, Trust
from pyconsul_agent.structs.recovery import RecoveryRequest
from pyconsul_agent.tls import issuing
from tests.sim.enrollment_support import ROUTES, simulate
from tests.sim.takeover_support import QUIET


def request_grant(site, server, node, name=None):
    """Ask for a grant with the key of `node`."""
    key = issuing.load_key(site.read(node, "enrollment.key"))
    exchange = EnrollmentClient(site.env.net, site.env.clock, key, "server.dc1.consul")
    authorities = certificates.ca_fingerprints(site.grant(server)["Trust"]["Succession"])
    return exchange.ask(server.ip, 8300, GrantRequest(name=name or node.name), authorities=authorities, wrong_clock=str)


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

"""The key that authorizes `Peering.Sign` gets the certificate for the peering port, and no other."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.peering import PeeringSignRequest
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire.peering import decode_token
from tests.sim.peering_support import simulate


def test_signing_key_gets_only_a_servers_peering_certificate():
    async def scenario(east, west):
        port_name = decode_token(await east.token_for("west")).server_name
        trust_domain = port_name.partition(".peering.")[2]
        server = east.leader.server
        signing_key = server.peering._service.rows.signing_key()

        async def sign(identity, *names):
            uri = f"spiffe://{trust_domain}/{identity}"
            csr = issuing.signing_request(issuing.make_key(), uri, issuing.host_names(names))
            return await server.call(methods.PEERING_SIGN, PeeringSignRequest(csr=csr, key=signing_key))

        issued = await sign("agent/server/dc/dc1", port_name)
        assert issued.cert_pem
        with pytest.raises(RPCError, match="must be valid only for"):
            await sign("agent/server/dc/dc1", port_name, "db.example.com")
        with pytest.raises(RPCError, match="must be valid only for"):
            await sign("ns/default/dc/dc1/svc/web", port_name)

    simulate(scenario)

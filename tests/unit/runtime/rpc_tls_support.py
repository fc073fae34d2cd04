"""What test_rpc_tls.py shares with other tests."""

from conformance.vectors.check_rpc_connections import World
from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.server.calls.anonymous import AnonymousService
from pyconsul_agent.structs.methods import STATUS_LEADER
from pyconsul_agent.structs.requests import DCSpecificRequest
from pyconsul_agent.tls.contexts import AgentTLS, TLSSettings, load_contexts
from tests.support.certificates import DAY, SERVER, Authority
from tests.support.memory_files import MemoryFiles

SERVER_ADDRESS = ServerAddress("srv1", "127.0.0.1", 8300, "dc1")
CA, OTHER = Authority("ours"), Authority("another")

FILES = MemoryFiles({"ca": CA.pem, "other-ca": OTHER.pem})
PAIRS = {
    "server": CA.sign(SERVER, "localhost"),
    "client": CA.sign("client.dc1.consul", "localhost"),
    "dc2": CA.sign("server.dc2.consul", "localhost"),
    "wildcard": CA.sign("*.dc1.consul"),
    "expired": CA.sign(SERVER, valid=(-3 * DAY, -DAY)),
    "future": CA.sign(SERVER, valid=(DAY, 3 * DAY)),
    "for servers only": CA.sign(SERVER, usages=("server",)),
    "for clients only": CA.sign(SERVER, usages=("client",)),
    "stranger": OTHER.sign(SERVER),
}
for name, (certificate, key) in PAIRS.items():
    FILES.write_atomic(name, certificate.encode())
    FILES.write_atomic(f"{name}-key", key.encode())


def make_agent_tls(certificate="", *, ca="ca", **settings):
    """An agent's TLS with one of the certificates."""
    pair = {"cert_file": certificate, "key_file": f"{certificate}-key"} if certificate else {}
    return AgentTLS(load_contexts(FILES, TLSSettings(ca_file=ca, **pair, **settings), TLSSettings()))


VERIFYING_TLS = make_agent_tls("server", verify_incoming=True, verify_outgoing=True, verify_server_hostname=True)


def world(mine, **handlers):
    anonymous = AnonymousService(connect_enabled=False)
    return World(tls=mine, datacenter="dc1", anonymous_service=anonymous, **handlers)


async def query_leader(world, theirs, server=SERVER_ADDRESS):
    """What a client with this TLS is answered."""
    pool = RPCPool(ServerDialer(world.net, tls=theirs, datacenter="dc1"), world.clock, world.log)
    try:
        return await pool.call(server, STATUS_LEADER, DCSpecificRequest(datacenter="dc1"))
    except RPCError as error:
        return str(error)
    finally:
        await pool.close()


OK = "127.0.0.1:8300"

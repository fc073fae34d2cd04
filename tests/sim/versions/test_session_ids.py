"""A malformed session ID counts as unknown, whichever version the servers run."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.endpoints import session
from pyconsul_agent.state import kv
from pyconsul_agent.state.keys import uuid_key
from tests.sim.single import with_agents


def find_session_like_consul_1_10(store, session_id):
    try:
        return store.tables.sessions.get(uuid_key(session_id))
    except ValueError as error:
        raise RPCError(f"failed session lookup: index error: {error}") from error


@pytest.mark.parametrize("servers_reject_it", [False, True])
def test_malformed_session_id_is_unknown(monkeypatch, servers_reject_it):
    if servers_reject_it:
        for module in (kv, session):
            monkeypatch.setattr(module, "find_session", find_session_like_consul_1_10)

    async def scenario(run):
        for identity in ("None", "z" * 36):
            assert await run.json("client1", f"/v1/session/info/{identity}") == []
            assert (await run.ask("client1", "PUT", f"/v1/session/destroy/{identity}")).status == 200
            response = await run.ask("client1", "PUT", f"/v1/session/renew/{identity}")
            assert (response.status, response.body.decode()) == (404, f"Session id '{identity}' not found")

    with_agents(scenario)

"""One server and one client agent in virtual time, for tests of behavior that needs no quorum."""

import json

from tests.sim.cluster_support import run_example


def with_agents(scenario, **flags):
    """Run `scenario(run)` with server1 and client1."""
    run_example(scenario, servers=1, **flags)


async def send(run, path, body=None, *, node="server1", method="PUT"):
    """Status and text of the answer to a request with a JSON body."""
    answer = await run.ask(node, method, path, b"" if body is None else json.dumps(body).encode())
    return answer.status, answer.body.decode()


async def register(run, **parts):
    """Write the external node `ext` with these parts into the catalog."""
    assert await send(run, "/v1/catalog/register", {"Node": "ext", "Address": "10.9.0.1", **parts}) == (200, "true")

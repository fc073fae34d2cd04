"""A second, small enrolled cluster for tests that need two sites."""

import json

from conformance.stack.enrolled import ADMIN_TOKEN
from tests.support.waiting import wait_for


def api(server, line, body=None):
    """Return the response to `METHOD path` with the management token. Raises ValueError and OSError."""
    token = server.path(ADMIN_TOKEN).read_text().strip()
    reply = server.call(line, None if body is None else json.dumps(body).encode(), token=token)
    if reply.status != 200:
        raise ValueError(f"{line}: {reply.status} {reply.body[:300]!r}")
    return reply.json()


def start_shop(office):
    """Return the server and the client of a second enrolled cluster."""
    server, client = office.lan.add("shop1", "10.0.0.21"), office.lan.add("shop2", "10.0.0.22")
    office.production.run("install -init", server)
    body = {"Subject": "client", "TTL": 3600}
    token = wait_for(lambda: api(server, "POST /v1/operator/enrollment/tokens", body), "a join token")["Token"]
    client.run(f"echo {token} | sudo pyconsul install -retry-join {server.address} -join-token-file /dev/stdin")
    return server, client

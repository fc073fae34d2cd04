"""An operator's steps on simulated machines: restoring a snapshot, and `operator recover`."""

import asyncio
import json

from pyconsul_agent.ops.cluster.recovery.stopped_server import request_recovery
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import NoAnswer

QUIET = {"log_level": "INFO"}


def restore(site, node, archive, **flags):
    """Start the machine with `-init -restore`."""
    site.files(node).write_atomic("/archive", archive)
    node.init, node.join_token, node.init_flags = True, None, {"restore": "/archive", **flags}
    node.start()
    return node


def recover(site, *survivors):
    """Do what `operator recover` does on each of these stopped servers."""
    peers = {site.read(node, "node-id").strip(): f"{node.ip}:8300" for node in survivors}
    for node in survivors:
        request_recovery(make_env(site.world, node.host), DATA_DIR, peers)


async def wait_until_leader(site, node):
    """Wait until the server leads and has written admin.token."""
    await site.cluster.until(f"{node} leads", lambda: node.is_leader and node.server._leader.ready, 40)
    await asyncio.sleep(1)


async def attempt(site, node, line, body, token):
    """Return the status of a request, or 0 if there was no response."""
    try:
        return (await site.said(line, body, at=node, token=token))[0] if node.running else 0
    except NoAnswer:
        return 0


def authority(site, node):
    """Return the CA that signs for this machine, which shows the cluster that it belongs to."""
    return json.loads(site.read(node, "enrollment.json"))["Grant"]["Trust"]["Authorities"][0]["Certificate"]


def cut_off(site, *apart):
    """Part these machines from all others. The test's own host still reaches both sides."""
    for node in site.cluster.nodes.values():
        for other in apart if node not in apart else ():
            site.world.network.cut(node.host, other.host)

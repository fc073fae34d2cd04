"""Steps and observations for the tests of machines that come and go."""

import asyncio
import ssl

from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.structs.enrollment import UNDECIDED_ERROR, Grant
from tests.sim.enrollment_support import ROUTES, connect, is_cut


class Disk(Record):
    """What a copy of a machine's data directory is worth."""

    key: str
    grant: Grant


def copy_credentials(site, node):
    return Disk(site.read(node, "enrollment.key"), stored_identity(site.files(node), DATA_DIR).grant)


async def accepted_credentials(site, disk, server=None):
    """Return which of a disk's credentials a server accepts."""
    server, accepted = server or site.cluster.leader, set()
    if (await site.said("GET /v1/acl/token/self", at=server, token=disk.grant.agent_token))[0] == 200:
        accepted.add("token")
    try:
        streams = await connect(site, server, disk.grant.trust, disk.grant.certificate, disk.key)
    except ConsulError, ssl.SSLError, ConnectionError:
        return accepted
    if not await is_cut(streams):
        accepted.add("certificate")
    streams[1].transport.abort()
    return accepted


async def retire(site, name):
    """Do what `cluster retire` does, and return the status and the text of the last response."""
    for _ in range(30):
        status, text = await site.said(f"POST {ROUTES}retirement", {"Subject": name})
        if UNDECIDED_ERROR not in text:
            return status, text
        await asyncio.sleep(0.5)
    raise AssertionError(f"the retirement of {name} is still undecided: {text}")


async def list_machines(site):
    """Return the enrolled machines by name."""
    return {machine["Name"]: machine for machine in (await site.ok(f"GET {ROUTES}machines"))["Machines"]}


def retirement_lines(site):
    return [line for line in site.log if "machine retired" in line]

"""A rotation of the root under 200 services."""

import asyncio

import pytest

from conformance.mesh.root_rotation import rotate_under_traffic
from pyconsul_agent.env.descriptors import raise_limit
from tests.support.processes import HTTP_PORT, OURS
from tests.support.waiting import wait_for

SERVICES = 200


@pytest.mark.long
async def test_root_rotation_refuses_no_connection(start, net):
    raise_limit()
    flags = ("-hcl=connect{enabled=true}", f"-hcl=limits{{http_max_conns_per_client={5 * SERVICES}}}")
    agent = start(OURS, "ours", f"{net}.1", "-server", "-bootstrap", "-log-level=info", *flags)
    wait_for(lambda: agent.get("/v1/connect/ca/roots")["Roots"], "there is a CA")
    url = f"http://{agent.address}:{HTTP_PORT}"
    outcomes = await rotate_under_traffic(url, agent.address, SERVICES, lambda: asyncio.sleep(0.03))
    assert len(agent.get("/v1/connect/ca/roots")["Roots"]) == 2
    assert outcomes["old to new"] and outcomes["new to old"]
    assert outcomes["refused"] == 0

"""`enrollment.ca_copy` keeps the cluster's CA in a file."""

import asyncio

import pytest

from tests.sim.enrollment_support import ROUTES, simulate


@pytest.mark.gate
def test_ca_copy_tracks_rotation_and_waits_for_directory():
    async def scenario(site):
        server = await site.found(enrollment={"ca_copy": "/ca.pem"})
        client = await site.join(await site.token(), enrollment={"ca_copy": "/public/ca.pem"})
        assert any("cannot write enrollment.ca_copy" in line and "/public/ca.pem" in line for line in site.log)
        site.files(client).make_dirs("/public")
        await asyncio.sleep(6)

        def copies():
            return {site.files(server).read("/ca.pem"), site.files(client).read("/public/ca.pem")}

        def present():
            (authority,) = site.grant(client)["Trust"]["Authorities"]
            return authority["Certificate"].encode()

        old = present()
        assert copies() == {old}
        await site.ok(f"POST {ROUTES}rotation", {"Subject": "ca"})
        await site.settled()
        assert copies() == {present()} != {old}

    simulate(scenario)

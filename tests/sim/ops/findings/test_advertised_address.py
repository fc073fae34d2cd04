"""An agent warns when its advertised address has left its machine."""

import asyncio
from unittest.mock import Mock, patch

import pytest

from pyconsul_agent.ops.monitoring.findings.advertised_address import AdvertisedAddress
from pyconsul_agent.sim.env import SimInterfaces
from tests.support.acl_cluster import simulate

IP = "10.0.0.1"


@pytest.mark.gate
def test_single_server_warns_while_its_address_is_gone():
    async def scenario(site):
        api = await site.server()

        async def findings():
            return (await api.ok("GET /v1/status/diagnosis"))["Findings"]

        with patch.object(SimInterfaces, "has_address", return_value=False):
            await asyncio.sleep(25)
            assert await findings() == []
            await asyncio.sleep(15)
            (finding,) = await findings()
        assert (finding["Kind"], finding["Severity"]) == ("address-gone", "warning")
        assert api.node.ip in finding["Summary"]
        assert "floating address" in finding["Action"]
        await asyncio.sleep(5)
        assert await findings() == []

    simulate(scenario)


@pytest.mark.parametrize(
    ("is_local", "expected"),
    [
        ([True, False, False, False, False, True], [None, None, IP, IP, None]),
        ([True, False, False, True, False, False], 5 * [None]),
        ([True, None, None, None, None], 4 * [None]),
        ([True, False, False, False, None], [None, None, IP, IP]),
        ([False, False, True, False, False, False], 5 * [None]),
        ([None, False, False, False], 3 * [None]),
    ],
    ids=["gone", "brief gaps", "unknown", "gone, then unknown", "behind NAT", "unknown at the start"],
)
def test_only_a_local_address_that_stays_away_is_reported_and_logged_once(is_local, expected):
    log = Mock()
    address = AdvertisedAddress(IP, Mock(has_address=Mock(side_effect=is_local)), log)
    assert [address.observe(15.0 * number) for number in range(len(expected))] == expected
    assert log.warn.call_count == (IP in expected)

"""An instance that DNS leaves out because of its address is logged, within limits."""

import pytest

from conformance.dns.cases import Catalog
from pyconsul_agent.interfaces.dns import lookup
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT
from tests.support.loops import run_sim
from tests.unit.interfaces.dns.server_support import Setup


def warnings_of_lookups(addresses, type_="A"):
    catalog, warnings = Catalog(), []
    for number, address in enumerate(["10.1.1.1", *addresses]):
        service = {"Service": "web", "Address": address}
        catalog.register({"Node": f"n{number}", "Address": "10.1.1.2", "Service": service})

    async def main(world):
        async with Setup(world, catalog, DNSConfig(node_name="n0")) as setup:
            for _ in range(30):
                assert (await setup.ask("web.service.consul.", type_)).answers
            warnings.extend(setup.log.messages("warn"))

    run_sim(1, main)
    return warnings


@pytest.mark.parametrize("type_", ["A", "SRV"])
@pytest.mark.parametrize("valid_count", [0, LARGE_ROW_COUNT])
def test_invalid_address_is_logged_once(type_, valid_count):
    (warning,) = warnings_of_lookups(["10.1..3", *["10.1.1.4"] * valid_count], type_)
    assert "left out of DNS" in warning


def test_host_names_and_other_address_families_are_not_logged():
    assert warnings_of_lookups(["db.example.com", "fd00::1"]) == []


def test_warnings_are_rate_limited():
    assert len(warnings_of_lookups([f"10.1..{number}" for number in range(50)])) == lookup.ADDRESS_WARNINGS_BURST

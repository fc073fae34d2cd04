"""A blocked read of peering data returns after its data changes, and not before."""

import pytest

from pyconsul_agent.raft import replication
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import peer, simulate
from tests.support.watching.wakeups import assert_wakes, http_read, rpc_read


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


@pytest.mark.gate
def test_peerings_and_bundles_wake():
    async def scenario(east, west):
        reads = (
            http_read(west.api(), "/v1/peerings"),
            http_read(west.api(), "/v1/peering/east"),
            rpc_read(west.leader, "Peering.TrustBundles"),
        )
        await assert_wakes(*reads, by=lambda: peer(east, west), not_by=lambda: west.register("web"))
        await assert_wakes(
            rpc_read(west.leader, "Peering.TrustBundles", service_name="web"),
            by=lambda: west.export("east", "web"),
            not_by=lambda: west.register("db"),
        )
        await assert_wakes(*reads, by=lambda: west.ok("DELETE /v1/peering/east"), not_by=lambda: west.register("api"))

    simulate(scenario)


@pytest.mark.gate
def test_exports_wake():
    async def scenario(east, west):
        of_entry = http_read(east.api(), "/v1/exported-services"), rpc_read(east.leader, "Peering.Exports")
        of_peerings = (
            rpc_read(east.leader, "Internal.ExportedPeeredServices"),
            rpc_read(east.leader, "Internal.ExportedServicesForPeer", peer_name="west"),
        )

        async def write_key():
            await east.ok("PUT /v1/kv/other", "v")

        await assert_wakes(*of_entry, by=lambda: east.export("west", "db"), not_by=write_key)
        await assert_wakes(*of_peerings, by=lambda: peer(east, west), not_by=write_key)
        for change in (
            lambda: east.export("west", "*"),
            lambda: east.register("web"),
            lambda: east.ok("DELETE /v1/config/exported-services/default"),
        ):
            await assert_wakes(*of_entry, *of_peerings, by=change, not_by=write_key)

    simulate(scenario)


@pytest.mark.gate
def test_imports_wake():
    async def scenario(east, west):
        reads = http_read(west.api(), "/v1/imported-services"), rpc_read(west.leader, "Peering.Imports")
        await east.register("db")
        await east.register("web")
        await assert_wakes(*reads, by=lambda: east.export("west", "db"), not_by=lambda: peer(east, west))
        await assert_wakes(
            *reads, by=lambda: east.export("west", "*"), not_by=lambda: east.register("db", "second", "critical")
        )
        await assert_wakes(
            *reads,
            by=lambda: east.ok("PUT /v1/catalog/deregister", {"Node": "host", "ServiceID": "web"}),
            not_by=lambda: east.ok("PUT /v1/catalog/deregister", {"Node": "second"}),
        )
        await assert_wakes(*reads, by=lambda: east.ok("DELETE /v1/peering/west"), not_by=lambda: west.register("db"))

    simulate(scenario)

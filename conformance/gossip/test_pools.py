"""Pools of three agents of ours and three real ones: LAN and WAN, plain and encrypted, Consul and serf."""

import pytest

from conformance.gossip.joining import run_join_scenarios
from conformance.gossip.lan import KEY, lan
from conformance.gossip.serf import serf
from conformance.gossip.upgrade import upgrade, verify_matrix
from conformance.gossip.wan import wan
from tests.support.programs import program
from tests.support.tiers import in_ci, in_full

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("presented_version")]


@pytest.mark.parametrize(
    ("pool", "key"),
    [
        in_ci(lan, KEY, id="lan-encrypted"),
        in_ci(wan, "", id="wan-plain"),
        in_full(lan, "", id="lan-plain"),
        in_full(wan, KEY, id="wan-encrypted"),
    ],
)
def test_consul_and_pyconsul_share_gossip_pool(pool, key, real, net):
    pool(real, net, key)


@pytest.mark.parametrize("key", [None, bytes(range(32))], ids=["plain", "encrypted"])
async def test_pyconsul_and_serf_share_gossip_pool(key, net):
    await serf(program("serf"), net, key)


def test_join_behavior_matches_consul(real, net):
    run_join_scenarios(real, net)


def test_encryption_can_be_enabled_on_running_cluster(real, net):
    upgrade(real, net)


def test_gossip_verify_settings_match_consul(real, net):
    verify_matrix(real, net)

"""Capabilities are read correctly from the gossip tags of each release and each Consul."""

import pytest

from pyconsul_agent.capabilities import ANNOUNCED, Capability, capabilities_of

TAGS_OF_0_4_0 = {"build": "1.10.11:", "pyconsul": "0.4.0", "pyconsul_can": "expiry,prefixes,vips,meshfields"}
TAGS_OF_0_5_0 = {"build": "1.10.11:", "pyconsul": "0.5.0", "pyconsul_can": "expiry,prefixes,vips,meshfields,problems"}


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ({"build": "1.8.7:abc"}, set()),
        ({"build": "1.16.4:abc"}, {Capability.PEERING, Capability.VIRTUAL_IPS}),
        ({"build": "1.21.0:abc"}, {Capability.PEERING, Capability.VIRTUAL_IPS, Capability.PRE_VOTE}),
        ({"build": "1.10.11:"}, {Capability.PRE_VOTE}),
        ({"build": "1.10.11:", "pyconsul": "0.3.0"}, {Capability.PRE_VOTE, Capability.REPORTS}),
        ({"build": "garbage", "pyconsul": "1"}, {Capability.PRE_VOTE}),
    ],
)
def test_older_agent_has_only_its_own_capabilities(tags, expected):
    assert capabilities_of(tags) - {Capability.SYSTEM_METADATA} == expected
    assert (Capability.SYSTEM_METADATA in capabilities_of(tags)) == (tags["build"] != "1.8.7:abc")


@pytest.mark.parametrize(("release", "tags"), [((0, 4, 0), TAGS_OF_0_4_0), ((0, 5, 0), TAGS_OF_0_5_0)])
def test_enrolled_server_has_all_capabilities_of_its_release(release, tags):
    expected = {capability for capability in Capability if capability.value.release <= release}
    assert capabilities_of(tags | {"proof": "nonce"}) == expected


def test_released_capability_names_are_still_announced():
    assert set(TAGS_OF_0_5_0["pyconsul_can"].split(",")) <= set(ANNOUNCED)

"""`pick`: the address of an instance, for any protocol."""

import pytest

from pyconsul_agent import Address, Consul, NoInstance, sync


def test_pick_filters_by_tag_and_survives_outage(consul):
    with sync.Consul(consul.url) as client:
        with pytest.raises(NoInstance, match=r"primary\.db: no instance is passing"):
            client.pick("db", tag="primary")
        consul.service("db", id="replica", address="10.0.0.9", port=9)
        for address in (Address("10.0.0.1", 1), Address("10.0.0.2", 2)):
            consul.service("db", address=address.host, port=address.port, tags=["primary"])
            assert client.pick("db", tag="primary", prefer=("10.0.0.1", 1)) == address
        consul.kill()
        assert str(client.pick("db", tag="primary")) == "10.0.0.2:2"


async def test_pick_honors_prefer_and_avoid_but_always_returns_instance(consul):
    for port in (1, 2):
        await consul.service("db", id=str(port), port=port)
    async with Consul(consul.url) as client:
        first = await client.pick("db")
        assert {await client.pick("db", prefer=first) for _ in range(30)} == {first}
        second = await client.pick("db", prefer=first, avoid=first)
        assert {await client.pick("db") for _ in range(30)} == {second} != {first}
        assert await client.pick("db", avoid=second) in (first, second)
    assert await consul.client.pick("db") in (first, second)

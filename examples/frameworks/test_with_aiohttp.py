import pytest
from aiohttp.test_utils import TestClient, TestServer
from with_aiohttp import SETTINGS, create_application


@pytest.fixture
async def client(consul_env):
    async with TestClient(TestServer(create_application())) as client:
        yield client


async def get_json(client, path):
    response = await client.get(path)
    return await response.json()


async def test_the_default_color(client):
    assert await get_json(client, "/") == {"color": "white"}


async def test_a_changed_color(client, consul):
    await consul.kv.put("web/color", "blue")
    await client.app[SETTINGS].wait_until(lambda value: value.color == "blue")
    assert await get_json(client, "/") == {"color": "blue"}


async def test_pricing_fails(client, pricing):
    assert await get_json(client, "/price") == {"price": 12}
    await pricing.awaited.set_status("critical")
    response = await client.get("/price")
    assert response.status == 503


async def test_an_outage_of_consul(client, consul, pricing):
    assert await get_json(client, "/price") == {"price": 12}
    await consul.kill()
    assert await get_json(client, "/price") == {"price": 12}
    assert await get_json(client, "/") == {"color": "white"}

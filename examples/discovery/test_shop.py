"""Tests with a real agent that the front end notices when a stock instance fails. Run with `pytest`."""

import aiohttp
import pytest_asyncio
from shop import front, stock

from pyconsul_agent import Consul


@pytest_asyncio.fixture
async def client(consul):
    async with Consul(consul.url) as client:
        yield client


async def until_passing(client, wanted):
    async for instances in client.watch_instances("stock"):
        if {instance.id for instance in instances} == wanted:
            return


async def read(url):
    async with aiohttp.ClientSession() as session, session.get(url) as answer:
        return answer.status, await answer.text()


async def test_the_front_asks_the_stock_that_is_left(consul, client):
    host = consul.http.host
    async with front(client, host=host) as url:
        assert await read(url) == (503, "We are closed.")
        async with stock(client, 12, host=host):
            async with stock(client, 7, host=host, name="stock-2"):
                await until_passing(client, {"stock-1", "stock-2"})
                assert (await read(url))[0] == 200
            await until_passing(client, {"stock-1"})
            assert await read(url) == (200, "12 items, says stock-1.")
        await until_passing(client, set())
        assert await read(url) == (503, "We are closed.")


async def test_a_stock_that_hangs_is_left_out(consul, client):
    await consul.service("stock", id="hangs", port=1, ttl="30s")
    await until_passing(client, {"hangs"})
    await consul.advance("31s")
    await until_passing(client, set())


async def test_the_front_stops_asking_a_stock_that_reports_a_failure(consul, client):
    host = consul.http.host
    async with front(client, host=host) as url, stock(client, 12, host=host) as registration:
        await until_passing(client, {"stock-1"})
        assert await read(url) == (200, "12 items, says stock-1.")
        await registration.set_status("critical", "no database")
        await until_passing(client, set())
        assert await read(url) == (503, "We are closed.")

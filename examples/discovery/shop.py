"""Two services that find each other through Consul: `python shop.py stock` and `python shop.py front`.

The front end queries a healthy stock instance, and reports it if there is none. Consul's address comes from
$CONSUL_HTTP_ADDR.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator

import aiohttp
from aiohttp import web

from pyconsul_agent import Consul, Registration

HOST = "127.0.0.1"


@contextlib.asynccontextmanager
async def serving(application: web.Application, host: str) -> AsyncIterator[int]:
    """Serve on a free port."""
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, 0).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def stock(consul: Consul, items: int, *, host: str = HOST, name: str = "stock-1") -> AsyncIterator[Registration]:
    """Run a stock service, which reports the number of items."""

    async def count(request: web.Request) -> web.Response:
        return web.json_response({"stock": name, "items": items})

    application = web.Application()
    application.router.add_get("/items", count)
    async with (
        serving(application, host) as port,
        consul.registered("stock", id=name, address=host, port=port) as registration,
    ):
        yield registration


@contextlib.asynccontextmanager
async def front(consul: Consul, *, host: str = HOST) -> AsyncIterator[str]:
    """Serve the shop's page and yield its URL."""
    async with aiohttp.ClientSession(connector=consul.connector()) as client:

        async def page(request: web.Request) -> web.Response:
            try:
                async with client.get("http://stock.service.consul/items") as answer:
                    found = await answer.json()
            except aiohttp.ClientConnectionError:
                return web.Response(status=503, text="We are closed.")
            return web.Response(text=f"{found['items']} items, says {found['stock']}.")

        application = web.Application()
        application.router.add_get("/", page)
        async with serving(application, host) as port, consul.registered("front", address=host, port=port):
            yield f"http://{host}:{port}/"


async def main(role: str) -> None:
    async with Consul() as consul:
        if role == "front":
            async with front(consul) as url:
                print(f"open {url}", flush=True)
                await asyncio.Event().wait()
        async with stock(consul, 12):
            await asyncio.Event().wait()


if __name__ == "__main__":
    if sys.argv[1:] not in (["stock"], ["front"]):
        sys.exit(__doc__)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(sys.argv[1]))

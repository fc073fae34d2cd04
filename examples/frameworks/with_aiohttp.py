"""An aiohttp application that registers itself in the catalog. Run `python with_aiohttp.py`."""

import os

from aiohttp import ClientError, ClientSession, ClientTimeout, web
from web_settings import LOCAL_COPY, PRICING_URL, Settings

from pyconsul_agent import LiveSettings, WebService

PORT = int(os.environ.get("PORT", "8000"))
service = WebService("web", port=PORT)
SETTINGS = web.AppKey("settings", LiveSettings[Settings])
HTTP = web.AppKey("http", ClientSession)


async def follow_settings(application: web.Application):
    async with service.consul.live_settings(Settings, "web", local_copy=LOCAL_COPY) as application[SETTINGS]:
        yield


async def open_session(application: web.Application):
    async with ClientSession(connector=service.consul.connector(), timeout=ClientTimeout(5)) as application[HTTP]:
        yield


async def color(request: web.Request) -> web.Response:
    return web.json_response({"color": request.app[SETTINGS].value.color})


async def price(request: web.Request) -> web.Response:
    try:
        async with request.app[HTTP].get(PRICING_URL, raise_for_status=True) as response:
            return web.json_response(await response.json())
    except ClientError, TimeoutError:
        return web.json_response({"detail": "pricing is unavailable"}, status=503)


def create_application() -> web.Application:
    """Return a new application. Each test needs its own, because an application belongs to one event loop."""
    application = web.Application()
    application.cleanup_ctx.extend([service.cleanup_ctx, follow_settings, open_session])
    application.router.add_get("/", color)
    application.router.add_get("/price", price)
    return application


if __name__ == "__main__":
    web.run_app(create_application(), host=os.environ.get("HOST", "127.0.0.1"), port=PORT)

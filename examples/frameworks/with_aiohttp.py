"""An aiohttp application that registers itself in the catalog. Run `python with_aiohttp.py`."""

import os

from aiohttp import web
from web_settings import LOCAL_COPY, Settings

from pyconsul_agent import LiveSettings, WebService

PORT = int(os.environ.get("PORT", "8000"))
service = WebService("web", port=PORT)
SETTINGS = web.AppKey("settings", LiveSettings[Settings])


async def follow_settings(application: web.Application):
    async with service.consul.live_settings(Settings, "web", local_copy=LOCAL_COPY) as application[SETTINGS]:
        yield


async def color(request: web.Request) -> web.Response:
    return web.json_response({"color": request.app[SETTINGS].value.color})


application = web.Application()
application.cleanup_ctx.extend([service.cleanup_ctx, follow_settings])
application.router.add_get("/", color)

if __name__ == "__main__":
    web.run_app(application, host=os.environ.get("HOST", "127.0.0.1"), port=PORT)

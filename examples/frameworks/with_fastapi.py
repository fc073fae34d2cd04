"""A FastAPI application that registers itself in the catalog. Run `uvicorn with_fastapi:application`."""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from web_settings import LOCAL_COPY, Settings

from pyconsul_agent import WebService

service = WebService("web", port=int(os.environ.get("PORT", "8000")))


@asynccontextmanager
async def lifespan(application: FastAPI):
    async with service.lifespan(), service.consul.live_settings(Settings, "web", local_copy=LOCAL_COPY) as settings:
        yield {"settings": settings}


application = FastAPI(lifespan=lifespan)


@application.get("/")
async def color(request: Request) -> dict[str, str]:
    return {"color": request.state.settings.value.color}

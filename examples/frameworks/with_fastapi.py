"""A FastAPI application that registers itself in the catalog. Run `uvicorn with_fastapi:application`."""

import os
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, HTTPException, Request
from web_settings import LOCAL_COPY, PRICING_URL, Settings

from pyconsul_agent import WebService

service = WebService("web", port=int(os.environ.get("PORT", "8000")))


@asynccontextmanager
async def lifespan(application: FastAPI):
    async with (
        service.lifespan(),
        service.consul.live_settings(Settings, "web", local_copy=LOCAL_COPY) as settings,
        httpx.AsyncClient(transport=service.consul.httpx_transport()) as http,
    ):
        yield {"settings": settings, "http": http}


application = FastAPI(lifespan=lifespan)


@application.get("/")
async def color(request: Request) -> dict[str, str]:
    return {"color": request.state.settings.value.color}


@application.get("/price")
async def price(request: Request) -> dict[str, int]:
    try:
        response = await request.state.http.get(PRICING_URL)
        response.raise_for_status()
    except httpx.HTTPError as error:
        raise HTTPException(503, "pricing is unavailable") from error
    return response.json()

"""Tests that each application is discoverable while it runs and deregisters on SIGTERM.

Each application runs under its real server. Run with `pytest`.
"""

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest

from pyconsul_agent import Consul

TOKENS = {"initial_management": "root", "agent": "root"}
pytestmark = pytest.mark.consul(acl={"enabled": True, "default_policy": "deny", "tokens": TOKENS})

PATIENCE_S = 90
SERVERS = [
    "uvicorn with_fastapi:application --host {host} --port {port}",
    "with_aiohttp",
    "uvicorn --factory with_django:asgi --host {host} --port {port}",
    "gunicorn with_django:wsgi() --bind {host}:{port}",
    "gunicorn with_django:wsgi() --bind {host}:{port} --preload",
]


async def first_answer(client, server):
    async with aiohttp.ClientSession(connector=client.connector()) as session, asyncio.timeout(PATIENCE_S):
        while server.poll() is None:
            try:
                async with session.get("http://web.service.consul/") as answer:
                    return await answer.json()
            except aiohttp.ClientConnectorError:
                await asyncio.sleep(0.1)
    pytest.fail("the server has exited")


@pytest.mark.parametrize("command", SERVERS)
async def test_it_is_in_the_catalog_while_it_runs(command, consul, web_env, tmp_path):
    await consul.kv.put("web/color", "blue")
    with socket.create_server((consul.http.host, 0)) as free:
        host, port = free.getsockname()
    words = [sys.executable, "-m", *command.format(host=host, port=port).split()]
    environment = {**os.environ, "HOST": host, "PORT": str(port), "SETTINGS_COPY": str(tmp_path / "settings.json")}
    environment["ADDRESS"] = host
    environment["HOME"] = str(tmp_path)  # gunicorn creates its control socket there
    server = subprocess.Popen(words, cwd=Path(__file__).parent, env=environment)
    try:
        async with Consul() as client:
            assert await first_answer(client, server) == {"color": "blue"}
    finally:
        server.terminate()
        server.wait(PATIENCE_S)
    assert (await consul.send("GET", "/v1/agent/services")).json() == {}

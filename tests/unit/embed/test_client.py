"""The client of an embedded agent can stand wherever a program takes a `Consul` or a `sync.Consul`."""

import asyncio
import pickle

import aiohttp
import httpx
import pytest
import requests
from pydantic_settings import BaseSettings

from pyconsul_agent import Consul, sync


def test_sync_client_is_usable_after_with_block(consul):
    with consul.client as client:
        assert isinstance(client, sync.Consul) and client.url == consul.url
        client.kv.put("a", "1")
    assert consul.client.send("GET", "/v1/kv/a?raw").body == b"1"


async def test_async_client_is_usable_after_with_block(consul):
    async with consul.client as client:
        assert isinstance(client, Consul) and client.url == consul.url
        await client.kv.put("a", "1")
    assert (await consul.client.send("GET", "/v1/kv/a?raw")).body == b"1"


def test_client_needs_no_socket_or_specific_event_loop(consul):
    consul.hang()
    assert consul.client.kv.put("a", "1")
    assert [asyncio.run(consul.awaited.client.kv.get("a")) for _ in range(2)] == ["1", "1"]
    assert consul.requests == []


def test_client_resolves_current_service_instances(consul):
    web = consul.service("web", address=consul.http.host, port=consul.http.port)
    url = "http://web.service.consul/v1/status/leader"
    with httpx.Client(transport=consul.client.httpx_transport()) as client, requests.Session() as session:
        session.mount("http://", consul.client.requests_adapter())
        assert client.get(url).status_code == session.get(url).status_code == 200
        web.set_status("critical")
        with pytest.raises(httpx.ConnectError):
            client.get(url)


async def test_embedded_client_connector_resolves_service_names(consul):
    await consul.service("web", address=consul.http.host, port=consul.http.port)
    async with aiohttp.ClientSession(connector=consul.client.connector()) as client:
        assert (await client.get("http://web.service.consul/v1/status/leader")).status == 200


def test_embedded_client_settings_source_reads_kv(consul):
    class Settings(BaseSettings):
        color: str = ""

    consul.kv.put("shop/color", "red")
    assert consul.client.settings_source(Settings, "shop")() == {"color": "red"}


@pytest.mark.consul(connect={"enabled": True})
def test_embedded_client_tls_has_service_identity(consul):
    with consul.client.tls("db") as tls:
        assert tls.identity.name == "db"


@pytest.mark.consul(acl={"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "secret"}})
def test_pickled_client_keeps_address_and_token(consul):
    with pickle.loads(pickle.dumps(consul.client)) as copy:
        assert copy.kv.put("a", "1")
    assert consul.kv.get("a") == "1"

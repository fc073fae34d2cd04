"""Odd bodies and an agent's end, answered as Consul 1.16.4 answers them."""

import asyncio

import pytest

from tests.support.example_cluster import example

RESTORE = b"PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n\x1f\x8b\x08\r\n"


@pytest.mark.gate
def test_malformed_restore_chunk_fails_fast_and_allows_retry():
    async def scenario(site):
        archive = (await site.api.ask("GET /v1/snapshot")).body
        for node in (site.leader, site.client):
            line = await site.line(node)
            line.writer.write(RESTORE)
            await asyncio.sleep(1)
            line.writer.write(b"zz\r\n")
            answer = await asyncio.wait_for(line.answer(), 1)
            assert answer.status == 500 and answer.body.endswith(b"malformed chunked encoding")
            await asyncio.sleep(0.1)
            await site.api.ok("PUT /v1/snapshot", archive)

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(("place", "end"), [("client", "leave"), ("client", "stop"), ("follower", "stop")])
def test_blocking_queries_return_on_shutdown(place, end):
    async def scenario(site):
        node = site.place(place)
        line = await site.line(node)
        line.send("/v1/kv/a?index=999999")
        await asyncio.sleep(1)
        await getattr(node, end)()
        assert (await line.answer()).status == 500

    example(scenario)


@pytest.mark.gate
def test_json_validation_matches_go():
    async def scenario(site):
        api = site.api
        session = await api.ok("PUT /v1/session/create", {"NodeChecks": [None]})
        assert (await api.ok(f"GET /v1/session/info/{session['ID']}"))[0]["NodeChecks"] == ["serfHealth"]

        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "k", "Value": [104, None, 105]}}])
        assert await api.said("GET /v1/kv/k?raw") == (200, "h\0i")
        for item in (256, -1, 1.5, True, "a"):
            assert (await api.said("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "k", "Value": [item]}}]))[0] == 400

        for path, body in (
            ("/v1/operator/autopilot/configuration", {"LastContactThreshold": ""}),
            ("/v1/catalog/register", {"Node": "n1", "Check": {"Name": "c", "Definition": {"Interval": ""}}}),
        ):
            status, text = await api.said(f"PUT {path}", body)
            assert status == 400 and text.endswith('time: invalid duration ""')

    example(scenario)

"""What waits or streams ends with the right of its token, on servers and on client agents."""

import asyncio

import msgpack
import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.interfaces.http.server import message
from pyconsul_agent.sim.cluster import HTTP_PORT
from tests.support.acl_cluster import rule, simulate

RULES = "".join(
    rule(kind, "", level)
    for kind, level in (("agent_prefix", "read"), ("event_prefix", "read"), ("node_prefix", "read"))
) + rule("service", "web", "write")
ON = {"connect": {"enabled": True}, "ports": {"rpc": 8400}}
TTLS = {"token_ttl": "2s", "policy_ttl": "2s", "role_ttl": "2s"}


async def start_streams(site, api, secret):
    """Tasks that read the log, the metrics and the log of port 8400, each until it ends."""

    async def read(port, request, end):
        reader, writer = await open_stream(site.env.net, api.node.ip, port)
        writer.write(request)
        received = b""
        try:
            while not received.endswith(end) and (data := await reader.read(65536)):
                received += data
        except ConnectionResetError:
            return received
        finally:
            writer.close()
        return received

    head = f" HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {secret}\r\n\r\n"
    legacy = (
        {"Command": "handshake", "Seq": 1}, {"Version": 1},
        {"Command": "monitor", "Seq": 2, "Token": secret}, {"LogLevel": "debug"},
    )  # fmt: skip
    return [
        asyncio.create_task(read(HTTP_PORT, f"GET /v1/agent/monitor{head}".encode(), b"0\r\n\r\n")),
        asyncio.create_task(read(HTTP_PORT, f"GET /v1/agent/metrics/stream{head}".encode(), b"0\r\n\r\n")),
        asyncio.create_task(read(8400, b"".join(map(msgpack.packb, legacy)), b"never")),
    ]


async def start_blocking_reads(api, secret):
    """Tasks of reads that block at the agent itself."""
    tasks = []
    for path, header, parameter in (
        ("agent/connect/ca/leaf/web?", "x-consul-index", "index"),
        ("agent/service/web?", "x-consul-contenthash", "hash"),
        ("event/list?", "x-consul-index", "index"),
        ("health/service/web?cached&", "x-consul-index", "index"),
        ("catalog/service/web?cached&", "x-consul-index", "index"),
    ):
        first = await api.ask(f"GET /v1/{path}", token=secret)
        assert b"web" in first.body, path
        line = f"GET /v1/{path}wait=5m&{parameter}={first.headers[header]}"
        tasks.append(asyncio.create_task(api.ask(line, token=secret, timeout_s=400)))
    return tasks


@pytest.mark.heavy_variants
@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("end", ["deleted", "expired", "changed"])
def test_blocking_queries_and_streams_end_when_token_loses_access(end, at_client):
    async def scenario(site):
        server = await site.server(**ON)
        api = await site.client(server, acl=TTLS, **ON) if at_client else server
        await api.ok("PUT /v1/agent/service/register", {"Name": "web"})
        await api.ok("PUT /v1/event/fire/web")
        await asyncio.sleep(3)
        secret = await server.token(RULES, **({"ExpirationTTL": "1m"} if end == "expired" else {}))
        blocking_reads, streaming = await start_blocking_reads(api, secret), await start_streams(site, api, secret)
        await asyncio.sleep(57)
        assert [task for task in blocking_reads + streaming if task.done()] == []
        if end == "deleted":
            await server.revoke(secret)
        elif end == "changed":
            await server.change(secret, "")
        await asyncio.sleep(5)
        assert [task.done() for task in blocking_reads + streaming] == [True] * 8
        answers = [task.result() for task in blocking_reads]
        assert [answer.status for answer in answers] == ([403, 403, 200, 200, 200] if end == "changed" else [403] * 5)
        assert [answer.body for answer in answers if answer.status == 200 and b"web" in answer.body] == []

    simulate(scenario)


LISTS = ("catalog/services?", "catalog/service/web?", "health/service/web?", "kv/?recurse&", "kv/?keys&")
NODES = rule("node_prefix", "", "read") + rule("key", "other", "read")
WEB = rule("service", "web", "read") + rule("key", "web", "read")


@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("through", ["policy", "role", "token"])
def test_list_index_increases_when_visible_rows_change(through, at_client):
    async def scenario(site):
        server = await site.server()
        api = await site.client(server, acl=TTLS) if at_client else server
        await server.ok("PUT /v1/catalog/register", {"Node": "n", "Address": "10.0.0.9", "Service": {"Service": "web"}})
        for key in ("web", "other"):
            await server.ok(f"PUT /v1/kv/{key}", "1")
        await server.ok("PUT /v1/acl/policy", {"Name": "more", "Rules": WEB})
        role = await server.ok("PUT /v1/acl/role", {"Name": "role"})
        secret = await server.token(NODES, Roles=[{"Name": "role"}])
        token = await server.ok("GET /v1/acl/token/self", token=secret)

        async def grant(more):
            links = [{"Name": "more"}] * more
            if through == "policy":
                await server.change(secret, NODES + WEB * more)
            elif through == "role":
                await server.ok(f"PUT /v1/acl/role/{role['ID']}", role | {"Policies": links})
            else:
                updated_token = token | {"Policies": token["Policies"] + links}
                await server.ok(f"PUT /v1/acl/token/{token['AccessorID']}", updated_token)

        def waiting(indexes):
            lines = [f"GET /v1/{path}wait=5m&index={index}" for path, index in zip(LISTS, indexes, strict=True)]
            return [asyncio.create_task(api.ask(line, token=secret, timeout_s=400)) for line in lines]

        await asyncio.sleep(5)
        answers = [await api.ask(f"GET /v1/{path}", token=secret) for path in LISTS]
        for more in (True, False):
            seen_indexes = [int(answer.headers["x-consul-index"]) for answer in answers]
            blocking_reads = waiting(seen_indexes)
            await asyncio.sleep(1)
            await server.token(WEB)
            await asyncio.sleep(5)
            assert not any(task.done() for task in blocking_reads)
            await grant(more)
            await asyncio.sleep(5)
            blocking_reads += waiting(seen_indexes)  # those who come only after the change
            await asyncio.sleep(1)
            answers = [task.result() for task in blocking_reads]
            assert [b"web" in answer.body for answer in answers] == [more] * len(blocking_reads)
            assert all(
                int(reply.headers["x-consul-index"]) > old for reply, old in zip(answers, seen_indexes * 2, strict=True)
            )
            answers = answers[len(LISTS) :]

    simulate(scenario)


def test_streams_continue_only_while_permitted():
    async def scenario(site):
        server = await site.server(**ON)
        secret = await server.token(RULES)
        log, _, legacy = tasks = await start_streams(site, server, secret)
        await asyncio.sleep(1)
        await server.change(secret, rule("agent_prefix", "", "write"))
        await asyncio.sleep(3)
        await server.ok("PUT /v1/agent/service/register", {"Name": "before"})
        await asyncio.sleep(3)
        await server.revoke(secret)
        await server.ok("PUT /v1/agent/service/register", {"Name": "afterwards"})
        await asyncio.wait_for(asyncio.gather(*tasks), 2)
        for output in (log.result(), legacy.result()):
            assert (b"before" in output, b"afterwards" in output) == (True, False)

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("policy", ["extend-cache", "async-cache", "allow", "deny"])
def test_down_policy_applies_to_open_streams(policy):
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"down_policy": policy}, **ON)
        tasks = await start_streams(site, client, await server.token(RULES))
        await asyncio.sleep(1)
        server.node.kill()
        await asyncio.sleep(80)
        assert [task.done() for task in tasks] == [policy == "deny"] * 3
        for task in tasks:
            task.cancel()

    simulate(scenario)


def test_token_deletion_aborts_partial_response_visibly(monkeypatch):
    async def slowly(pieces):
        for byte in b"".join(pieces):
            yield bytes([byte])
            await asyncio.sleep(2)

    async def scenario(site):
        server = await site.server()
        secret = await server.token(RULES)
        with monkeypatch.context() as patch:
            patch.setattr(message, "LARGE_ROW_COUNT", -1)
            patch.setattr(message, "_yield_between", slowly)
            asking = asyncio.create_task(server.ask("GET /v1/event/list", token=secret))
            await asyncio.sleep(1)
        await server.revoke(secret)
        assert (await asking).body == b"[]"

    simulate(scenario)

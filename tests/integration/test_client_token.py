"""`token=` of one call: it counts instead of the client's, and travels in a header only."""

import asyncio
import inspect
import traceback
from contextlib import aclosing, closing

import pytest

from pyconsul_agent import Consul, NoAnswer, PermissionDenied, TokenNotFound, Txn, sync

ROOT = "11111111-2222-3333-4444-555555555555"
UNKNOWN = "99999999-2222-3333-4444-555555555555"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}}
CALLS = {
    "read": lambda client, **token: client.kv.get("a", **token),
    "write": lambda client, **token: client.kv.put("a", "1", **token),
    "transaction": lambda client, **token: client.txn([Txn.put("a", "1")], **token),
    "history": lambda client, **token: client.kv.history("a", **token),
    "grants": lambda client, **token: client.acl.create_token(**token),
    "query": lambda client, **token: client.queries.create(f"q{id(client)}", "web", **token),
    "lookup": lambda client, **token: client.acl.token(UNKNOWN, **token),
}


@pytest.fixture(scope="module")
def agent():
    with sync.Agent(acl=ACL) as started:
        yield started


@pytest.fixture(params=["asyncio", "blocking"])
async def connect(request):
    clients = []

    def connect(url):
        clients.append((Consul if request.param == "asyncio" else sync.Consul)(url, token=UNKNOWN))
        return clients[-1]

    yield connect
    for client in clients:
        await client.aclose() if request.param == "asyncio" else client.close()


async def done(call, *arguments, **kwargs):
    result = await asyncio.to_thread(call, *arguments, **kwargs)
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("call", CALLS)
async def test_per_call_token_applies_to_one_call(agent, connect, call):
    client = connect(agent.url)
    await done(CALLS[call], client, token=ROOT)
    with pytest.raises(PermissionDenied):
        await done(CALLS[call], client, token=None)
    assert ROOT not in repr(agent.requests) + repr(agent.log)


@pytest.mark.parametrize("call", CALLS)
def test_per_call_token_overrides_embedded_agent_token(agent, call):
    with pytest.raises(TokenNotFound):
        CALLS[call](agent.client, token=UNKNOWN)


async def test_watch_sends_token_with_every_request(agent):
    agent.kv.put("watched", "1")
    async with aclosing(Consul(agent.url, token=UNKNOWN)) as client:
        changes = client.watch_changes(key="watched", token=ROOT)
        values = client.watch(client.kv.get, "watched", token=ROOT)
        assert await client.kv.get("watched", token=ROOT) == await anext(values) == "1"
        agent.kv.put("watched", "2")
        assert (await anext(values), (await anext(changes)).key) == ("2", "watched")


async def test_errors_do_not_reveal_token(connect, caplog):
    heads = []

    async def answer_nonsense(reader, writer):
        with closing(writer):
            heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
            writer.write(b"nonsense\r\n\r\n")

    async with await asyncio.start_server(answer_nonsense, "127.0.0.1", 0) as listener:
        with pytest.raises(NoAnswer) as exc_info:
            await done(connect(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}").kv.get, "a", token=ROOT)
    assert [line for line in heads[0].splitlines() if ROOT in line or UNKNOWN in line] == [f"X-Consul-Token: {ROOT}"]
    assert ROOT not in "".join(traceback.format_exception(exc_info.value)) + repr(exc_info.value) + caplog.text


@pytest.mark.parametrize(
    "token", ["", " ", f"{ROOT}\r\nHost: x", ROOT.encode()], ids=["empty", "blank", "lines", "bytes"]
)
def test_invalid_token_is_rejected_without_being_shown(agent, token):
    with sync.Consul(agent.url, token=ROOT) as client:
        for call in (lambda: client.kv.get("a", token=token), lambda: client.send("GET", "/v1/kv/a", token=token)):
            with pytest.raises((TypeError, ValueError), match="token") as exc_info:
                call()
            assert ROOT not in str(exc_info.value)

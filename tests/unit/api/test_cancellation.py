"""Locks and registrations leave nothing, whichever of their requests is cancelled or loses its connection."""

import asyncio
import itertools

import anyio
import pytest

from pyconsul_agent import Consul, LockTimeout, NoAnswer
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.locking import holds
from pyconsul_agent.api.shielding import shielded

KINDS = {
    "lock": lambda client, **more: client.lock("job", delete_key=True, **more),
    "semaphore": lambda client, **more: client.semaphore("pool", 1, delete_key=True, **more),
    "leading": lambda client, **more: client.leading("jobs", "a", delete_key=True, **more),
    "registered": lambda client, **more: client.registered("web"),
}
TURNS = 3


class Faulty(Caller):
    """Calls `fault` at its step `number`. Each request has two: before it is sent, and before its answer arrives."""

    def __init__(self, agent, number, fault):
        super().__init__(agent)
        self.left, self.fault, self.is_watching = number, fault, asyncio.Event()

    async def step(self):
        self.left -= 1
        if self.left == -1:
            self.fault()
            for _ in range(TURNS):
                await asyncio.sleep(0)

    async def send(self, method, target, body=b"", timeout_s=None):
        await self.step()
        if "index=" in target:
            self.is_watching.set()
        reply = await super().send(method, target, body)
        await self.step()
        return reply

    async def pause(self, seconds):
        self.is_watching.set()
        await super().pause(0 if seconds == holds.RETRY_DELAY_S else seconds)


class ByAsyncio:
    """Cancels once."""

    async def run(self, work):
        self.task = asyncio.create_task(work)
        await asyncio.wait([self.task])
        return self.task.cancelled() or self.task.result()

    def cancel(self):
        self.task.cancel()


class InEachTurn(ByAsyncio):
    """Cancels again and again, and cannot be shielded from."""

    def cancel(self):
        if self.task.cancel():
            asyncio.get_running_loop().call_soon(self.cancel)


class ByAnyio:
    """Cancels every later `await` too."""

    async def run(self, work):
        with anyio.CancelScope() as self.scope:
            await work
        assert not asyncio.current_task().cancelling()
        return self.scope.cancelled_caught

    def cancel(self):
        self.scope.cancel()


async def use(kind, caller):
    async with KINDS[kind](Client(caller)):
        await caller.is_watching.wait()
        await caller.step()


async def leftovers(consul):
    return [*await consul.client.sessions.all(), *await consul.kv.keys(), *await consul.client.agent.services()]


async def assert_is_free(consul, kind, step):
    assert await leftovers(consul) == [], f"at step {step}"
    async with KINDS[kind](consul.client, timeout=0):  # no lock delay stands in the way
        pass


@pytest.mark.heavy_variants
@pytest.mark.parametrize("way", [ByAsyncio, InEachTurn, ByAnyio])
@pytest.mark.parametrize("kind", KINDS)
async def test_cancellation_at_any_step_propagates_and_cleans_up(consul, kind, way):
    for step in itertools.count():
        canceller = way()
        caller = Faulty(consul, step, canceller.cancel)
        was_cancelled = await canceller.run(use(kind, caller))
        await assert_is_free(consul, kind, step)
        if caller.left >= 0:
            break
        assert was_cancelled, f"at step {step}"
    assert step >= 5


@pytest.mark.parametrize("way", [ByAsyncio, ByAnyio])
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_cancelled_waiter_cleans_up_without_affecting_holder(consul, kind, way):
    async def cancel_the_wait():
        await caller.is_watching.wait()
        canceller.cancel()

    async with KINDS[kind](consul.client) as holder:
        before, canceller, caller = await leftovers(consul), way(), Faulty(consul, -1, None)
        was_cancelled, _ = await asyncio.gather(canceller.run(use(kind, caller)), cancel_the_wait())
        assert was_cancelled and holder.held
        assert await leftovers(consul) == before


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["lock", "semaphore", "registered"])
async def test_connection_loss_at_any_write_cleans_up(consul, kind):
    class Breaking(Faulty):
        async def send(self, method, target, body=b"", timeout_s=None):
            if method == "GET":
                self.is_watching.set()
                return await Caller.send(self, method, target, body)
            return await super().send(method, target, body)

    def fault():
        raise NoAnswer("the connection broke")

    for step in itertools.count():
        caller = Breaking(consul, step, fault)
        try:
            async with KINDS[kind](Client(caller)):
                pass
        except NoAnswer:
            assert kind == "registered" and step < 2, "a lock waits it out"
        await assert_is_free(consul, kind, step)
        if caller.left >= 0:
            break
    assert step >= 4


async def test_session_with_lost_response_is_destroyed(consul, monkeypatch):
    class Silent(Caller):
        async def send(self, method, target, body=b"", timeout_s=None):
            reply = await super().send(method, target, body)
            if target.endswith("/create"):
                task.cancel()
                await asyncio.Event().wait()
            return reply

    monkeypatch.setattr(holds, "IN_FLIGHT_S", 0)
    other = await consul.client.sessions.create("job")
    task = asyncio.create_task(Client(Silent(consul)).lock("job").acquire())
    await asyncio.wait([task])
    assert task.cancelled()
    assert [session.id for session in await consul.client.sessions.all()] == [other]


@pytest.mark.consul(acl={"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root"}})
async def test_search_for_a_lost_session_does_not_warn_of_hidden_items(consul, caplog):
    class Broken(Caller):
        async def send(self, method, target, body=b"", timeout_s=None):
            if target.endswith("/create"):
                raise NoAnswer("the connection broke")
            return await super().send(method, target, body)

    await consul.client.acl.create_policy("job", 'key "job" { policy = "write" }')
    token = await consul.client.acl.create_token(policies=["job"])
    async with Consul(consul.url, token=token.secret) as client:
        with pytest.raises(NoAnswer):
            await Client(Broken(client)).lock("job", timeout=0).acquire()
    assert "/v1/session/list" in [request.path for request in consul.requests]
    assert "ACLs" not in caplog.text


async def test_cleanup_waits_for_in_flight_write(consul):
    class Slow(Caller):
        async def send(self, method, target, body=b"", timeout_s=None):
            if target.endswith("/register"):
                task.cancel()
                for _ in range(10 * TURNS):
                    await asyncio.sleep(0)
            operations.append(target.split("/")[4])
            return await super().send(method, target, body)

    operations, task = [], asyncio.create_task(Client(Slow(consul)).registered("web").__aenter__())
    await asyncio.wait([task])
    assert operations == ["register", "deregister"]


async def test_anyio_scope_does_not_repeatedly_cancel_cleanup():
    async def clean_up():
        for _ in range(100):
            await asyncio.sleep(0)
        return counts.append(task.cancelling())

    counts, task = [], asyncio.current_task()
    with anyio.CancelScope() as scope:
        scope.cancel()
        await shielded(Caller(None), clean_up())
    assert (counts, scope.cancelled_caught) == ([1], True)


async def test_aborted_waiter_keeps_holder_key(consul):
    async with consul.client.lock("job", delete_key=True) as holder:
        with pytest.raises(LockTimeout):
            await consul.client.lock("job", timeout=0, delete_key=True).acquire()
        assert (await consul.kv.entry("job")).session == holder.session

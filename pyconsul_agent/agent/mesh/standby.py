"""Keeps the data of registered proxies in the agent's caches while no Envoy is connected.

An Envoy that starts during an outage of the servers can then be served. Its stream still reads for itself, with its own
token, so it gets only what the caches hold for that token.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.unsupported import SUPPORTED_PROXY_KINDS
lazy from pyconsul_agent.agent.mesh.proxy_watch import ProxySources, ProxyWatch


class _Standby(Record):
    token: str
    task: asyncio.Task[None]
    has_changed: asyncio.Event


class Standbys:
    """Runs a watch for each proxy without a stream: with its last stream's token, or else its registration's."""

    def __init__(self, state: LocalState, sources: Callable[[], ProxySources], log: Log) -> None:
        self._state = state
        self._sources = sources
        self._log = log
        self._standbys: dict[str, _Standby] = {}
        self._stream_counts = Counter[str]()
        self._stream_tokens: dict[tuple[str, str], str] = {}
        """The token of the last stream, by the ID and token of its registration."""
        self._needs_update = asyncio.Event()

    @contextmanager
    def serving(self, proxy_id: str, token: str) -> Iterator[None]:
        """Mark the time in which an authorized stream keeps a proxy's data current."""
        self._stream_tokens[proxy_id, self._registration_token(proxy_id)] = token
        self._stream_counts[proxy_id] += 1
        self._needs_update.set()
        try:
            yield
        finally:
            self._stream_counts -= Counter([proxy_id])
            self._needs_update.set()

    async def run(self) -> None:
        """Start and stop the watches, until cancelled."""
        tasks = TaskOwner(self._log)
        self._state.watch(self._on_service_changed)
        try:
            while True:
                self._needs_update.clear()
                self._update(tasks)
                await self._needs_update.wait()
        finally:
            self._state.unwatch(self._on_service_changed)
            self._standbys.clear()
            await tasks.close()

    def _on_service_changed(self, identity: str) -> None:
        if (standby := self._standbys.get(identity)) is not None:
            standby.has_changed.set()
        service = self._state.service(identity)
        if standby is not None or (service is not None and service.kind):
            self._needs_update.set()

    def _update(self, tasks: TaskOwner) -> None:
        registrations = [
            (identity, self._registration_token(identity))
            for identity, service in self._state.live_services().items()
            if service.kind and service.kind in SUPPORTED_PROXY_KINDS
        ]
        self._stream_tokens = {key: self._stream_tokens[key] for key in registrations if key in self._stream_tokens}
        wanted_tokens = {
            identity: self._stream_tokens.get((identity, token), token)
            for identity, token in registrations
            if identity not in self._stream_counts
        }
        for identity, standby in list(self._standbys.items()):
            if wanted_tokens.get(identity) != standby.token:
                self._standbys.pop(identity).task.cancel()
        for identity, token in wanted_tokens.items():
            if identity not in self._standbys:
                has_changed = asyncio.Event()
                watch = partial(self._watch, identity, token, has_changed)
                task = tasks.keep_running_task(watch, "standby of a proxy", name=f"standby {identity}")
                self._standbys[identity] = _Standby(token, task, has_changed)

    def _registration_token(self, identity: str) -> str:
        entry = self._state.services[identity]
        return self._state.secret_of(entry.token, from_config=entry.from_config)

    async def _watch(self, identity: str, token: str, has_changed: asyncio.Event) -> None:
        watch = ProxyWatch(self._sources(), identity, token, has_changed.set, self._log, is_standby=True)
        try:
            while True:
                has_changed.clear()
                if (service := self._state.service(identity)) is not None:
                    watch.snapshot(service)
                await has_changed.wait()
        finally:
            await watch.close()

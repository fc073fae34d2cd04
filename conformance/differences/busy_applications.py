"""Applications of a secured cluster that `applications` lacks: impatient writers, busy readers and short-lived tokens.

They also run at the agents that restart, so a request without a response is no fault. A wrong response is.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Coroutine
from typing import Any

from conformance.differences.applications import Api, Failed, Observations
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import NetError
from pyconsul_agent.sim.http_client import encode, read_response
from tests.support.processes import HTTP_PORT

GIVES_UP_AFTER_S = 1.0
READER_COUNT = 3
TOKEN_PAUSE_S = 0.5
OWN_HEALTH = "/v1/agent/health/service/name/task"
"""A read that the agent itself authorizes. With a valid token, the status is 404."""


class BusyApplications:
    """The applications at one agent. `issuer` is an agent that stays up, where their tokens are managed."""

    def __init__(self, name: str, api: Api, issuer: Api, observations: Observations) -> None:
        self._name, self._api, self._issuer, self._seen = name, api, issuer, observations

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return the applications. Each runs until it is cancelled."""
        readers = [self._read_consistently() for _ in range(READER_COUNT)]
        return [self._write_impatiently(), self._use_tokens(), *readers]

    def _note_wrong(self, text: str) -> None:
        self._seen.outcome.wrong_results.append(f"at {self._name}: {text}")

    def _is_shutdown(self, error: Failed) -> bool:
        """Return whether an error only says that this agent is down or going down."""
        return error.status == 0 or (error.status >= 500 and self._seen.stopping_agent == self._name)

    async def _read_consistently(self) -> None:
        while await self._seen.is_writing.wait():
            try:
                await self._api.call("GET", "/v1/kv/quiet?consistent")
            except Failed as error:
                if not self._is_shutdown(error):
                    self._seen.outcome.read_errors.append(f"at {self._name}: {error}")
            await asyncio.sleep(self._seen.write_pause_s)

    async def _write_impatiently(self) -> None:
        """Count up in a key, and check that no write that was given up replaces an acknowledged one."""
        path = f"/v1/kv/impatient/{self._name}"
        await self._seen.is_writing.wait()
        for value in itertools.count():
            is_acknowledged = await self._try_write(path, value)
            await asyncio.sleep(self._seen.write_pause_s)
            if is_acknowledged and (stored := await self._issuer.json("GET", f"{path}?raw")) != value:
                self._note_wrong(f"{stored} replaced the acknowledged {value}")

    async def _try_write(self, path: str, value: int) -> bool:
        """Write as libraries do, which close their connection after a timeout instead of resetting it."""
        api = self._api
        try:
            async with asyncio.timeout(GIVES_UP_AFTER_S):
                reader, writer = await open_stream(api.net, api.address, HTTP_PORT, timeout_s=GIVES_UP_AFTER_S)
                with contextlib.closing(writer):
                    writer.write(encode(api.address, "PUT", path, b"%d" % value, token=api.token, keep_alive=True))
                    return (await read_response(reader)).status == 200
        except NetError, OSError, ValueError:
            return False

    async def _use_tokens(self) -> None:
        """Use each token at once and delete it, as Nomad does for a short task."""
        # No client agent has ever resolved this token, so none may have it in its cache.
        deleted = await self._create_token()
        await self._issuer.call("GET", "/v1/snapshot")
        await self._issuer.call("DELETE", f"/v1/acl/token/{deleted['AccessorID']}")
        while await self._seen.is_writing.wait():
            with contextlib.suppress(Failed):  # a write may fail in a crash, and `applications` counts those
                token = await self._create_token()
                await self._expect(404, token, "a new token")
                await self._issuer.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
            await self._expect(403, deleted, "a deleted token")
            await asyncio.sleep(TOKEN_PAUSE_S)

    async def _create_token(self) -> Any:
        return await self._issuer.json("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "task"}]})

    async def _expect(self, status: int, token: Any, what: str) -> None:
        try:
            await Api(self._api.net, self._api.address, token=token["SecretID"]).call("GET", OWN_HEALTH)
        except Failed as error:
            if error.status != status and not self._is_shutdown(error):
                self._note_wrong(f"{what}: {error}")
        else:
            self._note_wrong(f"{what} found a service that does not exist")

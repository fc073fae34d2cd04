"""The Docker Engine's HTTP API: questions with JSON answers, and the stream of its events.

aiohttp asks; it is imported in a thread at the first question. Every version of the engine answers calls of its own API
version and of some before it, so that is asked for first.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from typing import TYPE_CHECKING, Any

from pyconsul_agent.env.net_errors import reason
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import NetError

if TYPE_CHECKING:
    import aiohttp

HOST_DEFAULT = "unix:///var/run/docker.sock"
ANSWER_S = 10.0
ANSWER_BYTES_MAX = 64 * 1024 * 1024
LINE_BYTES_MAX = 1024 * 1024


class DockerEngine:
    """The engine at `host`, written as in DOCKER_HOST. Every method raises NetError, which names it."""

    def __init__(self, host: str = "") -> None:
        self.host = host or HOST_DEFAULT

    async def get(self, path: str) -> Any:
        """The answer to a question."""
        async with self._asked(path) as body:
            return self._decoded(await self._rest(body))

    @contextlib.asynccontextmanager
    async def stream(self, path: str) -> AsyncIterator[AsyncIterator[Any]]:
        """An answer without an end, a value per line. It has begun when this is entered."""
        async with self._asked(path) as body:
            yield self._values(body)

    async def _values(self, body: aiohttp.StreamReader) -> AsyncIterator[Any]:
        with self._failing():
            async for line in body:
                if line.strip():
                    yield self._decoded(line)

    @contextlib.asynccontextmanager
    async def _asked(self, path: str) -> AsyncIterator[aiohttp.StreamReader]:
        """The answer's body. The engine's version is asked every time, because it may have been replaced."""
        session, base = await self._session()
        async with session:
            with self._failing():
                async with timeout(ANSWER_S):
                    async with session.get(f"{base}/_ping", allow_redirects=False) as ping:
                        version = ping.headers.get("Api-Version", "")
                    prefix = f"/v{version}" if version.replace(".", "").isdigit() else ""
                    answer = await session.get(base + prefix + path, allow_redirects=False)
            async with answer:
                if answer.status != 200:
                    text = (await self._rest(answer.content)).decode(errors="replace").strip()
                    with contextlib.suppress(ValueError, TypeError, KeyError):
                        text = json.loads(text)["message"]
                    raise self._failure(text or f"status {answer.status}")
                yield answer.content

    async def _session(self) -> tuple[aiohttp.ClientSession, str]:
        scheme, _, rest = self.host.partition("://")
        if scheme != "unix" and not (scheme in ("tcp", "http") and rest.rstrip("/").rpartition(":")[2].isdigit()):
            raise NetError(f"unable to parse docker host `{self.host}`")
        web = await asyncio.to_thread(import_module, "aiohttp")
        is_unix = scheme == "unix"
        connector = web.UnixConnector(rest, force_close=True) if is_unix else web.TCPConnector(force_close=True)
        session = web.ClientSession(connector=connector, timeout=web.ClientTimeout(), read_bufsize=LINE_BYTES_MAX)
        return session, "http://docker" if is_unix else f"http://{rest.rstrip('/')}"

    async def _rest(self, body: aiohttp.StreamReader) -> bytes:
        data = bytearray()
        with self._failing():
            async with timeout(ANSWER_S):
                async for piece in body.iter_any():
                    data += piece
                    if len(data) > ANSWER_BYTES_MAX:
                        raise self._failure("answer too long")
        return bytes(data)

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        from aiohttp import ClientError
        from aiohttp.http import HttpProcessingError

        try:
            yield
        except TimeoutError:
            raise self._failure("no answer") from None
        except OSError as error:
            raise self._failure(reason(getattr(error, "os_error", error))) from error
        except (ClientError, HttpProcessingError, ValueError):
            raise self._failure("no HTTP answer") from None

    def _decoded(self, data: bytes) -> Any:
        try:
            return json.loads(data)
        except ValueError:
            raise self._failure("the answer is no JSON") from None

    def _failure(self, text: str) -> NetError:
        return NetError(f"Docker engine at {self.host}: {text}")

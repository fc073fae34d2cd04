"""The client for the Docker Engine's HTTP API, used for Docker checks and for registering containers.

An engine supports its own API version and some earlier ones, so each path starts with the version that it reports.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

from pyconsul_agent.agent.outgoing.client import READ_BYTES, Client, ResponseHead
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import BODY_BYTES_MAX, BodySink, HeadBuffer
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.net_errors import error_text
from pyconsul_agent.errors import DecodeError, NetError, NetTimeout

HOST_DEFAULT = "unix:///var/run/docker.sock"
RESPONSE_TIMEOUT_S = 10.0
"""The timeout for calls that the engine handles without waiting for a command."""
LINE_BYTES_MAX = 2 * 1024 * 1024


class BadHost(NetError):
    """DOCKER_HOST has an unsupported format."""

    def __init__(self, host: str) -> None:
        super().__init__(f"unable to parse docker host `{host}`")


class _BufferedBody(bytearray):
    """A `BodySink` that buffers all bytes until they are consumed."""

    def feed(self, data: bytes) -> None:
        self.extend(data)


class DockerEngine:
    """A client for the Docker Engine at `host`, which has the format of DOCKER_HOST. Every method raises NetError."""

    def __init__(self, client: Client, host: str = "") -> None:
        self._client = client
        self._host = host or HOST_DEFAULT

    async def version(self) -> str:
        """Return the API version as a path prefix, such as "/v1.43", or "" if the engine reports none."""
        ping_response = await self._client.ask(
            self._build_request("GET", "/_ping"), HeadBuffer(0), timeout_s=RESPONSE_TIMEOUT_S
        )
        api_version = ping_response.headers.get("api-version", "")
        return f"/v{api_version}" if api_version.replace(".", "").isdecimal() else ""

    async def ask(
        self, method: str, path: str, body: BodySink, content: Any = None, timeout_s: float = RESPONSE_TIMEOUT_S
    ) -> ResponseHead:
        """Send a request and return the response, whatever its status.

        `content` is sent as JSON. Errors use the wording of Go's client.
        """
        return await self._client.ask(
            self._build_request(method, path, content, follows_redirects=True), body, timeout_s=timeout_s
        )

    async def get(self, path: str) -> Any:
        """Send a GET request and return the decoded JSON. As with `stream`, errors include the engine's address."""
        async with self._open_body(path) as chunks:
            return self._decode_json(await self._read_all(chunks))

    @contextlib.asynccontextmanager
    async def stream(self, path: str) -> AsyncIterator[AsyncIterator[Any]]:
        """Open an endless response with one JSON value per line. On entry, the response has already started."""
        async with self._open_body(path) as chunks:
            yield self._decode_json_lines(chunks)

    def _build_request(
        self, method: str, path: str, content: Any = None, *, follows_redirects: bool = False
    ) -> Request:
        scheme, _, rest = self._host.partition("://")
        if scheme not in ("unix", "tcp", "http"):
            raise BadHost(self._host)
        return Request(
            url=f"http://{'docker' if scheme == 'unix' else rest.rstrip('/')}{path}",
            unix_path=rest if scheme == "unix" else "",
            method=method,
            headers=(("Content-Type", "application/json"),) if content is not None else (),
            body=json.dumps(content).encode() if content is not None else b"",
            follows=follows_redirects,
        )

    @contextlib.asynccontextmanager
    async def _open_body(self, path: str) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a successful response's body. The version is queried each time, as the engine may have been replaced."""
        if not (self._host.startswith("unix://") or self._host.rstrip("/").rpartition(":")[2].isdigit()):
            raise BadHost(self._host)
        body_buffer = _BufferedBody()
        with contextlib.ExitStack() as connection:
            with self._translate_errors():
                request = self._build_request("GET", await self.version() + path)
                response, reader = await self._client.begin(
                    request, body_buffer, connection, timeout_s=RESPONSE_TIMEOUT_S
                )

            async def pieces() -> AsyncIterator[bytes]:
                while True:
                    chunk = bytes(body_buffer)
                    body_buffer[:] = b""
                    yield chunk
                    with self._translate_errors():
                        data = b"" if response.is_complete else await reader.read(READ_BYTES)
                    if not data:
                        break
                    response.feed(data)
                if response.problem or (response.has_length and not response.is_complete):
                    raise self._engine_error("the response is not HTTP")

            if response.status != 200:
                text = (await self._read_all(pieces())).decode(errors="replace").strip()
                with contextlib.suppress(ValueError, TypeError, KeyError):
                    text = json.loads(text)["message"]
                raise self._engine_error(text or f"status {response.status}")
            yield pieces()

    async def _read_all(self, chunks: AsyncIterator[bytes]) -> bytes:
        try:
            async with timeout(RESPONSE_TIMEOUT_S):
                data = b"".join([chunk async for chunk in chunks])
        except TimeoutError:
            raise self._engine_error("no response") from None
        if len(data) >= BODY_BYTES_MAX:
            raise self._engine_error("the response is too long")
        return data

    async def _decode_json_lines(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        partial_line = b""
        async for chunk in chunks:
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            for line in filter(bytes.strip, lines):
                yield self._decode_json(line)
            if len(partial_line) > LINE_BYTES_MAX:
                raise self._engine_error("a line in the response is too long")

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except BadHost:
            raise
        except NetTimeout:
            raise self._engine_error("no response") from None
        except NetError as error:
            is_garbled = isinstance(error.__cause__, DecodeError)
            raise self._engine_error(
                "the response is not HTTP" if is_garbled else str(error).rpartition(": ")[2]
            ) from error
        except OSError as error:
            raise self._engine_error(error_text(error)) from error

    def _decode_json(self, data: bytes) -> Any:
        try:
            return json.loads(data)
        except ValueError:
            raise self._engine_error("the response is not JSON") from None

    def _engine_error(self, text: str) -> NetError:
        return NetError(f"Docker engine at {self._host}: {text}")

"""The client as commands use it: the blocking transport of `api`, with the flags and the texts of Consul's commands.

Errors carry the texts of Consul's Go client, because scripts match on them: `Get "http://127.0.0.1:8500/v1/...":
dial tcp 127.0.0.1:8500: connect: connection refused`, `Unexpected response code: 403 (Permission denied)`.
"""

from __future__ import annotations

import dataclasses
import errno
import http.client
import json
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any, TextIO
from urllib.parse import quote, quote_plus, urlencode

from pyconsul_agent.api import errors
from pyconsul_agent.api.connection import BadVariable, Connection, from_environment
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import Reply, index_of
from pyconsul_agent.api.transports.blocking import FAILURES, HTTPTransport, Readable
from pyconsul_agent.cli.failures import failing
from pyconsul_agent.cli.flags import SetupError, Value
from pyconsul_agent.env.net_errors import tls_reason
from pyconsul_agent.errors import ConfigError, ConsulError
from pyconsul_agent.record import Record, replace
from pyconsul_agent.wire.go.gotypes import parse_bool

ERROR_BODY_BYTES_MAX = 64 * 1024
PIECE_BYTES = 64 * 1024
PATH_SAFE = "/:@!$&'()*+,;=~-._"
Query = Mapping[str, str | Sequence[str]]


class APIError(Exception):
    """A request that failed; the text is the Go client's. `status` is 0 for transport errors."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status


class Response(Record):
    """An answer, whatever its status. `index` is its X-Consul-Index, 0 without one."""

    status: int
    body: bytes
    index: int = 0

    def json(self) -> Any:
        """The body decoded. Raises APIError."""
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise APIError(f"invalid JSON in response: {error}") from None

    def expect_ok(self) -> Response:
        """Itself, or APIError for any status but 200."""
        if self.status != 200:
            raise APIError(_unexpected(self.status, self.body), self.status)
        return self


class Download:
    """An answer whose body comes in pieces."""

    def __init__(self, answer: http.client.HTTPResponse) -> None:
        self._answer = answer

    def header(self, name: str) -> str:
        """A header, empty if absent."""
        return self._answer.getheader(name) or ""

    def pieces(self) -> Iterator[bytes]:
        """The body. Raises APIError when it ends early."""
        try:
            while piece := self._answer.read(PIECE_BYTES):
                yield piece
        except (OSError, http.client.HTTPException):
            raise APIError("unexpected EOF") from None


class API(Record):
    """Where requests go and what they carry. Commands wait for an answer without a time-out."""

    connection: Connection
    shared_query: Mapping[str, str]
    timeout_s: float | None = None
    """For each `get`, of a command that must end even if the agent hangs."""

    @property
    def scheme(self) -> str:
        """Http or https."""
        return "https" if self.connection.url.startswith("https://") else "http"

    @property
    def host(self) -> str:
        """Host and port, or the path of a Unix socket."""
        return self.connection.url.partition("://")[2]

    def with_token(self, token: str) -> API:
        """The same client with another token. Raises SetupError."""
        with _setting_up():
            return replace(self, connection=dataclasses.replace(self.connection, token=token))

    def url(self, path: str, query: Query | None = None) -> str:
        """The full URL as the Go client prints it; query sorted by key."""
        return f"{self.scheme}://{self.host}{self._target(path, query)}"

    def get(
        self, path: str, query: Query | None = None, *, progress: Callable[[int], object] | None = None
    ) -> Response:
        """GET; any status."""
        if self.timeout_s is None:
            return self.request("GET", path, query, progress=progress)
        transport = HTTPTransport(self.connection, idle_max=0)
        try:
            reply = transport.send("GET", self._target(path, query), timeout=self.timeout_s)
        except errors.RequestTimeout:
            raise APIError(f'Get "{self.url(path, query)}": no answer in {self.timeout_s:g} s') from None
        except errors.NoAnswer as error:
            raise APIError(self.explain(error)) from None
        return Response(reply.status, reply.body)

    def put(self, path: str, query: Query | None = None, body: bytes | None = None) -> Response:
        """PUT; any status."""
        return self.request("PUT", path, query, body)

    def request(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        body: bytes | None = None,
        *,
        progress: Callable[[int], object] | None = None,
    ) -> Response:
        """One request. Raises APIError for transport errors. `progress` hears how many bytes more have come."""
        with self._exchange(method, path, query, body) as answer:
            received = answer.read() if progress is None else b"".join(_counted(answer, progress))
            return Response(answer.status, received, index_of(answer.getheader("X-Consul-Index")))

    def read(self, failed: str, path: str, query: Query | None = None) -> Any:
        """The JSON of a GET that must succeed. Raises Failure, with `failed` before the reason."""
        with failing(failed, APIError):
            return self.get(path, query).expect_ok().json()

    def perform(
        self, failed: str, method: str, path: str, query: Query | None = None, body: bytes | None = None
    ) -> bytes:
        """The body of the answer to a request that must succeed. Raises Failure as `read` does."""
        with failing(failed, APIError):
            return self.request(method, path, query, body).expect_ok().body

    def stream(self, path: str, query: Query | None = None) -> Iterator[bytes]:
        """GET an endless answer line by line. Raises APIError."""
        with self._exchange("GET", path, query) as answer:
            _expect_ok(answer)
            while line := answer.readline():
                yield line

    @contextmanager
    def download(self, path: str) -> Iterator[Download]:
        """GET an answer of any size. Raises APIError, also for any status but 200."""
        with ExitStack() as stack:  # an OSError of the caller's block is not one of the connection
            answer = stack.enter_context(self._exchange("GET", path, None))
            _expect_ok(answer)
            done = stack.pop_all()
        with closing(done):
            yield Download(answer)

    def upload(self, path: str, file: Readable) -> Response:
        """PUT a file of any size; any status. Raises APIError."""
        with self._exchange("PUT", path, None, file) as answer:
            return Response(answer.status, answer.read(ERROR_BODY_BYTES_MAX))

    def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """A request of the typed client, with the parameters of the flags. See `api.transport.BlockingTransport`."""
        shared = {name: value for name, value in self.shared_query.items() if name != "stale"}
        if shared:
            target += ("&" if "?" in target else "?") + urlencode(shared)
        return HTTPTransport(self.connection, idle_max=0).send(method, target, body, timeout=timeout, token=token)

    def explain(self, error: ConsulError) -> str:
        """An error of the typed client in the words of Consul's Go client."""
        if isinstance(error, errors.NoAnswer) and isinstance(error.__cause__, Exception):
            return self._describe(error.method, error.target, error.__cause__)
        if isinstance(error, errors.APIError) and error.method:
            return _unexpected(error.status, error.body)
        return str(error)

    @contextmanager
    def _exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | Readable | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        target = self._target(path, query)
        try:
            with HTTPTransport(self.connection, idle_max=0).exchange(method, target, body) as answer:
                yield answer
        except FAILURES as error:
            raise APIError(self._describe(method, target, error)) from None

    def _target(self, path: str, query: Query | None) -> str:
        merged: dict[str, str | Sequence[str]] = {**self.shared_query, **(query or {})}
        pairs = [f"{quote_plus(key)}={quote_plus(value)}" for key in sorted(merged) for value in _several(merged[key])]
        target = quote(path, safe=PATH_SAFE).replace("//", "/%2F")  # or an ID with two slashes would lose one
        return f"{target}?{'&'.join(pairs)}" if pairs else target

    def _describe(self, method: str, target: str, error: Exception) -> str:
        return f'{method.capitalize()} "{self.scheme}://{self.host}{target}": {self._reason(error)}'

    def _reason(self, error: Exception) -> str:
        if isinstance(error, http.client.RemoteDisconnected):
            return "EOF"
        if "WRONG_VERSION_NUMBER" in str(error) or "record layer failure" in str(error):
            return "http: server gave HTTP response to HTTPS client"
        if isinstance(error, ssl.SSLError):
            doubted = isinstance(error, ssl.SSLCertVerificationError)
            return ("tls: failed to verify certificate: " if doubted else "") + tls_reason(error)
        if isinstance(error, socket.gaierror):
            host = self.host.rpartition(":")[0] or self.host
            return f"dial tcp: lookup {host}: no such host"
        if isinstance(error, OSError) and error.errno is not None:
            text = os.strerror(error.errno).lower()
            if self.connection.unix_path:
                return f"dial unix {self.host}: connect: {text}"
            dialing = error.errno in _DIAL_ERRORS
            return f"dial tcp {self._dialed()}: connect: {text}" if dialing else f"read tcp: {text}"
        return str(error)

    def _dialed(self) -> str:
        has_port = self.host.rpartition("]")[2].count(":") == 1
        return self.host if has_port else f"{self.host}:{443 if self.scheme == 'https' else 80}"


def _unexpected(status: int, body: bytes) -> str:
    text = body.decode("utf-8", "replace")
    shortened = "" if text.endswith("\n\n") else text.rstrip("\n")
    return f"Unexpected response code: {status} ({shortened or text})"


def _expect_ok(answer: http.client.HTTPResponse) -> None:
    if answer.status != 200:
        Response(answer.status, answer.read(ERROR_BODY_BYTES_MAX)).expect_ok()


def _counted(answer: http.client.HTTPResponse, progress: Callable[[int], object]) -> Iterator[bytes]:
    while piece := answer.read(PIECE_BYTES):
        progress(len(piece))
        yield piece


def _several(value: str | Sequence[str]) -> Sequence[str]:
    return [value] if isinstance(value, str) else value


_DIAL_ERRORS = {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT, errno.EADDRNOTAVAIL}


# --- flags and environment -----------------------------------------------------------------------------------------


VARIABLES = {
    "http-addr": "CONSUL_HTTP_ADDR", "token": "CONSUL_HTTP_TOKEN", "token-file": "CONSUL_HTTP_TOKEN_FILE",
    "ca-file": "CONSUL_CACERT", "ca-path": "CONSUL_CAPATH", "client-cert": "CONSUL_CLIENT_CERT",
    "client-key": "CONSUL_CLIENT_KEY", "tls-server-name": "CONSUL_TLS_SERVER_NAME",
}  # fmt: skip
"""The variable that each flag overrides."""
_FAILED_STEPS = {
    "CONSUL_HTTP_TOKEN_FILE": "Error loading token file: ",
    "CONSUL_CACERT or CONSUL_CAPATH": "Error loading CA File: ",
}


def api_of(values: Mapping[str, Value], environ: Mapping[str, str], err: TextIO) -> API:
    """The client for a command's flags and environment. Raises SetupError."""
    settings = {**environ, **{variable: str(values[flag]) for flag, variable in VARIABLES.items() if values.get(flag)}}
    for name in ("CONSUL_HTTP_SSL", "CONSUL_HTTP_SSL_VERIFY"):
        if environ.get(name):
            settings[name] = str(_boolean(name, environ[name], err))
    scheme, separator, _ = settings.get("CONSUL_HTTP_ADDR", "").partition("://")
    if separator and scheme not in ("http", "https", "unix"):
        raise SetupError(f"Unknown protocol scheme: {scheme}")
    is_half_a_pair = bool(settings.get("CONSUL_CLIENT_CERT")) != bool(settings.get("CONSUL_CLIENT_KEY"))
    with _setting_up():
        connection = from_environment({**settings, "CONSUL_CLIENT_CERT": ""} if is_half_a_pair else settings)
    if is_half_a_pair and connection.tls is not None:
        raise SetupError("both client cert and client key must be provided")
    return API(connection, _shared_query(values, environ))


@contextmanager
def _setting_up() -> Iterator[None]:
    try:
        yield
    except BadVariable as error:
        variable, reason = error.args
        raise SetupError(_FAILED_STEPS.get(variable, "") + reason) from None
    except ConfigError as error:
        raise SetupError(str(error)) from None


def _shared_query(values: Mapping[str, Value], environ: Mapping[str, str]) -> dict[str, str]:
    query: dict[str, str] = {}
    if values.get("datacenter"):
        query["dc"] = str(values["datacenter"])
    if values.get("stale"):
        query["stale"] = ""
    namespace = str(values.get("namespace") or "") or environ.get("CONSUL_NAMESPACE", "")
    if namespace:
        query["ns"] = namespace
    if partition := str(values.get("partition") or "") or environ.get("CONSUL_PARTITION", ""):
        query["partition"] = partition
    return query


def _boolean(name: str, text: str, err: TextIO) -> bool:
    try:
        return parse_bool(text)
    except ValueError as error:
        import datetime

        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        # compat: 1.10.11 reads its environment twice, and says so.
        err.write(f'{now} [WARN]  consul-api: could not parse {name}: error="{error}"\n' * 2)
        return False


def load_authorities(file: str, folder: str) -> list[bytes]:
    """As `client_authorities`. Raises SetupError."""
    from pyconsul_agent.env.pem import client_authorities

    try:
        return client_authorities(file, folder)
    except ValueError as error:
        raise SetupError(f"Error loading CA File: {error}") from None

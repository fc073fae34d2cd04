"""Sends HTTP requests for the `gce` and `azure` providers.

It backs off when throttled, never follows redirects, and keeps secrets out of error messages.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any
from urllib.parse import urlencode

from pyconsul_agent.agent.outgoing.client import Client, ResponseHead
from pyconsul_agent.agent.outgoing.providers import REASON_CHARS_MAX, USER_AGENT
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import Record, field

RESPONSE_TIMEOUT_S = 20.0
METADATA_TIMEOUT_S = 10.0
RESPONSE_BYTES_MAX = 16 * 1024 * 1024
PAGES_MAX = 1000
RETRIES_MAX = 5
FIRST_PAUSE_S, PAUSE_S_MAX = 2.0, 30.0
"""The initial and maximum retry delay.

The delays for one request add up to at least a minute, which is how long Google takes to refill a quota.
"""
RETRY_WAIT_S_MAX = 60.0
"""The longest `Retry-After` that a lookup waits for.

If the requested delay is longer, lookups fail immediately until the remaining delay drops to this value.
"""
RETRY_AFTER_S_MAX = 3600.0
TRANSIENT_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
RATE_LIMIT_REASONS = ("rateLimitExceeded", "userRateLimitExceeded")
"""The error reasons with which Google reports rate limiting in a 403 response."""
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)
"""The exceptions raised by reading a JSON document with an unexpected structure."""

Document = dict[str, Any]


class Refused(NetError):
    """Raised when a cloud service responds with an error."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class Service(Record, kw_only=True):
    """One of a cloud's services. `name` is a constant, and appears in errors."""

    name: str
    is_metadata: bool = False
    """Whether this is an instance metadata service, which is never accessed through a proxy."""
    transient: frozenset[int] = TRANSIENT_STATUSES


class Call(Record, kw_only=True):
    """A GET request, or a POST request if `form` is set.

    `secrets` are removed from errors, in case the service repeats them.
    """

    url: str
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    form: Mapping[str, str] | None = field(default=None, repr=False)
    secrets: tuple[str, ...] = field(default=(), repr=False)


class RESTClient:
    """Sends requests with retries. `direct_client` uses no proxy. `jitter` returns a number from 0 to 1."""

    def __init__(self, client: Client, direct_client: Client, jitter: Callable[[], float]) -> None:
        self._client = client
        self._direct_client = direct_client
        self._jitter = jitter
        self._not_before: dict[str, float] = {}
        """The loop time before which each service has asked not to receive requests, by service name."""

    async def fetch(self, service: Service, call: Call) -> bytes:
        """Return the body of a successful response. Raises NetError."""
        loop = asyncio.get_running_loop()
        retries = 0
        while True:
            wait_s = self._not_before.get(service.name, 0.0) - loop.time()
            if wait_s > RETRY_WAIT_S_MAX:
                raise NetError(f"{service.name} is throttling requests for another {wait_s:.0f}s")
            await sleep(max(wait_s, 0.0))
            response, body = await self._send(service, call)
            if response.status == 200:
                return body
            is_transient = response.status in service.transient or _is_rate_limit(response.status, body)
            retry_after = response.headers.get("retry-after", "")
            if is_transient and retry_after.isdecimal():
                self._not_before[service.name] = loop.time() + min(float(retry_after), RETRY_AFTER_S_MAX)
            if not is_transient or retries == RETRIES_MAX:
                reason = _error_reason(body, call.secrets)
                raise Refused(f"{service.name} responded with status {response.status}{reason}", response.status)
            if not retry_after.isdecimal():
                await sleep(backoff_s(retries, FIRST_PAUSE_S, PAUSE_S_MAX) + self._jitter())
            retries += 1

    async def document(self, service: Service, call: Call) -> Document:
        """Return the JSON object of a successful response. Raises NetError."""
        try:
            document = json.loads(await self.fetch(service, call))
        except ValueError, RecursionError:
            document = None
        if not isinstance(document, dict):
            raise NetError(f"the response from {service.name} is not a JSON object")
        return document

    async def access_token(self, service: Service, call: Call) -> str:
        """Return the token in an OAuth response. Raises NetError."""
        token = (await self.document(service, call)).get("access_token")
        if not isinstance(token, str) or not token:
            raise NetError(f"the response from {service.name} has no access token")
        return token

    async def _send(self, service: Service, call: Call) -> tuple[ResponseHead, bytes]:
        headers = (("User-Agent", USER_AGENT), *call.headers)
        request = Request(url=call.url, headers=headers, follows=False)
        if call.form is not None:
            headers += (("Content-Type", "application/x-www-form-urlencoded"),)
            form_body = urlencode(call.form, errors="replace").encode()
            request = Request(url=call.url, method="POST", headers=headers, body=form_body, follows=False)
        body = HeadBuffer(RESPONSE_BYTES_MAX)
        try:
            if service.is_metadata:
                response = await self._direct_client.ask(request, body, timeout_s=METADATA_TIMEOUT_S)
            else:
                response = await self._client.ask(request, body, timeout_s=RESPONSE_TIMEOUT_S)
        except NetError as error:
            raise NetError(f"cannot reach {service.name}: {error}") from None
        if body.total > RESPONSE_BYTES_MAX:
            raise NetError(f"a response from {service.name} is larger than {RESPONSE_BYTES_MAX} bytes")
        if response.status == 200 and response.problem:
            raise NetError(f"a response from {service.name} is incomplete: {response.problem}")
        return response, body.data


class Session:
    """Sends the cloud API requests for a single lookup. `log_in` returns a new access token."""

    def __init__(self, rest_client: RESTClient, service: Service, log_in: Callable[[], Awaitable[str]]) -> None:
        self._rest_client = rest_client
        self._service = service
        self._log_in = log_in
        self._token = ""
        self._page_count = 0

    async def page(self, url: str) -> Document:
        """Return one page of a listing. A token that has expired since the last page is replaced. Raises NetError."""
        self._page_count += 1
        if self._page_count > PAGES_MAX:
            raise NetError(f"the listing from {self._service.name} has more than {PAGES_MAX} pages")
        if self._token:
            try:
                return await self._get(url)
            except Refused as error:
                if error.status != 401:
                    raise
        self._token = await self._log_in()
        return await self._get(url)

    async def _get(self, url: str) -> Document:
        call = Call(url=url, headers=(("Authorization", f"Bearer {self._token}"),), secrets=(self._token,))
        return await self._rest_client.document(self._service, call)


def redact_text(text: str, secrets: Iterable[str]) -> str:
    """Return untrusted text as one short line, with the secrets removed."""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "hidden")
    return " ".join(text.split())[:REASON_CHARS_MAX]


def _is_rate_limit(status: int, body: bytes) -> bool:
    try:
        return status == 403 and any(
            error["reason"] in RATE_LIMIT_REASONS for error in json.loads(body)["error"]["errors"]
        )
    except PARSE_ERRORS:
        return False


def _error_reason(body: bytes, secrets: Iterable[str]) -> str:
    """Extract the message from an OAuth, Google or Azure error body, prefixed with a colon.

    Returns "" for any other body.
    """
    try:
        document = json.loads(body)
        reason = document.get("error_description") or document["error"]
        return f": {redact_text(reason if isinstance(reason, str) else reason['message'], secrets)}"
    except PARSE_ERRORS:
        return ""

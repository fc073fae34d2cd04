"""HTTP checks: one request, evaluated by its status code and the definition's expectations."""

from __future__ import annotations

from functools import partial

from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING, http_status
from pyconsul_agent.agent.outgoing.client import Client, ResponseHead
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer, TailBuffer
from pyconsul_agent.env.base import Blocking
from pyconsul_agent.errors import NetError
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType, Expectation
from pyconsul_agent.wire import expectations
from pyconsul_agent.wire.redaction import redacted_url

DEFAULT_HEADERS = (("User-Agent", "Consul Health Check"), ("Accept", "text/plain, text/*, */*"))
SEARCHED_INLINE_BYTES_MAX = 16 * 1024
"""The largest body that is searched on the event loop. Longer ones use a thread, as a search can take seconds."""


class _HeadAndTail:
    """Keeps the start of a body for expectations, and its end for the output."""

    def __init__(self, head_bytes: int, tail_bytes: int) -> None:
        self.start = HeadBuffer(head_bytes)
        self.end = TailBuffer(tail_bytes)

    def feed(self, data: bytes) -> None:
        self.start.feed(data)
        self.end.feed(data)


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for an `http` check."""
    return http_probe(check, dependencies.http, output_bytes_max=output_bytes_max, blocking=dependencies.blocking)


def http_probe(check: CheckType, client: Client, *, output_bytes_max: int, blocking: Blocking | None = None) -> Probe:
    """Create a probe that sends the check's request. Its output ends with the tail of the response body, if any."""
    timeout_s = seconds(check.timeout) or TIMEOUT_S
    request = build_request(check)
    display_url = redacted_url(request.url)
    expectation = check.expect or Expectation()
    head_bytes = expectations.BODY_BYTES_MAX if expectation.body or expectation.json else 0

    async def probe() -> Result:
        body = _HeadAndTail(head_bytes, output_bytes_max)
        try:
            response = await client.ask(request, body, timeout_s=timeout_s)
        except NetError as error:
            return Result(CRITICAL, str(error))
        evaluate = partial(_evaluate_response, expectation, response, body.start, follows_redirects=request.follows)
        is_large_body = expectation.body and body.start.total > SEARCHED_INLINE_BYTES_MAX
        status, failures = await blocking(evaluate) if blocking and is_large_body else evaluate()
        summary = f"{response.status_text} Output: {body.end.data.decode('utf-8', 'replace')}"
        return Result(status, "\n".join([*failures, f"HTTP {request.method} {display_url}: {summary}"]))

    return probe


def _evaluate_response(
    expectation: Expectation, response: ResponseHead, body: HeadBuffer, *, follows_redirects: bool
) -> tuple[str, list[str]]:
    """Return the check's status and the failed expectations. The body is evaluated only if the status code passes."""
    if expectation.status:
        if failure := expectations.status_failure(
            expectation.status, response.status, follow_redirects=follows_redirects
        ):
            return CRITICAL, [failure]
    elif (status := http_status(response.status)) != PASSING:
        return status, []
    if not (expectation.body or expectation.json):
        return PASSING, []
    if response.problem:
        return CRITICAL, [
            f"Expect.{'Body' if expectation.body else 'JSON'}: wanted a complete body, got {response.problem}"
        ]
    failures = expectations.body_failures(expectation, body.data, body.total, response.headers.get("content-type", ""))
    return CRITICAL if failures else PASSING, failures


def build_request(check: CheckType) -> Request:
    """Build the HTTP request for a check definition."""
    headers = [(name, value) for name, values in (check.header or {}).items() for value in values or ()]
    header_names = {name.lower() for name, value in headers if value}
    headers += [(name, value) for name, value in DEFAULT_HEADERS if name.lower() not in header_names]
    return Request(
        url=check.http,
        method=check.method or "GET",
        headers=tuple(headers),
        body=check.body.encode("utf-8", "surrogateescape"),
        follows=not check.disable_redirects,
        skip_verify=check.tls_skip_verify,
        server_name=check.tls_server_name,
        is_check=True,
    )

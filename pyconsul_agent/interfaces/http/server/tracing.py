"""Strips distributed tracing headers, which differ in every request and would defeat `request_cache`.

No KV, catalog, health or status handler reads them, so removing them does not change the response.
"""

from __future__ import annotations

import re

from pyconsul_agent.primitives import patterns

HEAD_BYTES_MAX = 4096
HEADERS_MAX = 64

_REQUEST_HEAD = patterns.pattern(
    rb"(?:GET|PUT) /v1/(?:kv|catalog|health|status)/[!-~]*+ HTTP/1\.1\r\n(?:[\w-]++:[ -~]*+\r\n){1,%d}+\r\n"
    % HEADERS_MAX
)
_TRACING_HEADER = patterns.pattern(
    rb"\r\n(?:traceparent|tracestate|baggage|b3|x-b3-[\w-]++|uber-trace-id|sentry-trace|x-datadog-[\w-]++|newrelic"
    rb"|x-amzn-trace-id|x-cloud-trace-context|elastic-apm-traceparent|(?:x-)?(?:request|correlation)-id):[^\r]*+",
    re.IGNORECASE,
)


def without_tracing(data: bytes, head_bytes_max: int) -> bytes | None:
    """Return `data`, which starts a request, without tracing headers.

    Returns None unless the head is complete, has only plain characters, and contains such a header.
    """
    match = _REQUEST_HEAD.match(data, 0, min(HEAD_BYTES_MAX, head_bytes_max))
    if match is None:
        return None
    head, removed_count = _TRACING_HEADER.subn(b"", match[0])
    return head + data[match.end() :] if removed_count else None

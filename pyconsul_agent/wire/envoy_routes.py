"""Finds the parts of an `http-route` that Envoy would reject.

All routes of a port share one route table, and Envoy accepts or rejects the table as a whole. One bad route would
therefore block updates to all other routes. Servers refuse such a route. If Consul has stored it, agents close the
affected rules.
"""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs.config_api_gateway import (
    HTTPFilters,
    HTTPHeaderFilter,
    HTTPHeaderMatch,
    HTTPMatch,
    HTTPPathMatch,
    HTTPQueryMatch,
    HTTPRouteConfigEntry,
    HTTPRouteRule,
    HTTPService,
)
from pyconsul_agent.structs.config_options import RETRY_CONDITIONS
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp

UINT32_MAX = 0xFFFF_FFFF
HEADER_BYTES_MAX = 16384
QUERY_NAME_BYTES_MAX = 1024
STATUS_CODES = range(100, 600)
_HEADER_NAME = patterns.pattern(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL_CHARACTER = patterns.pattern(r"[\x00\r\n]")


def route_problems(route: HTTPRouteConfigEntry) -> Iterator[str]:
    """Yield each reason why Envoy cannot serve a route."""
    yield from host_problems(route)
    for position, rule in enumerate(route.rules or ()):
        yield from (f"Rule[{position}], {text}" for text in rule_problems(rule))


def host_problems(route: HTTPRouteConfigEntry) -> Iterator[str]:
    """Yield each reason why Envoy would reject the host names of a route."""
    for host in route.hostnames or ():
        if _CONTROL_CHARACTER.search(host):
            yield f"host {quote(host)} must be a valid DNS hostname"


def rule_problems(rule: HTTPRouteRule) -> Iterator[str]:
    """Yield each reason why Envoy would reject a rule."""
    yield from _filter_problems(rule)
    for position, match in enumerate(rule.matches or ()):
        yield from (f"Match[{position}], {text}" for text in match_problems(match))
    for position, service in enumerate(rule.services or ()):
        if not service.name:
            yield f"Service[{position}], missing required Name field"
        yield from (f"Service[{position}], {text}" for text in _filter_problems(service))


def match_problems(match: HTTPMatch) -> Iterator[str]:
    """Yield each reason why Envoy would reject a match."""
    for header in match.headers or ():
        if _CONTROL_CHARACTER.search(header.name):
            yield f"{quote(header.name)} is not a valid header name"
    for parameter in match.query or ():
        if _utf8_length(parameter.name) > QUERY_NAME_BYTES_MAX:
            yield f"the name of a query parameter is longer than {QUERY_NAME_BYTES_MAX} bytes"
    conditions: list[HTTPPathMatch | HTTPHeaderMatch | HTTPQueryMatch] = [match.path]
    conditions += [*(match.headers or ()), *(match.query or ())]
    for expression in (condition.value for condition in conditions if condition.match == "regex"):
        if not expression:
            yield "a regex match needs a Value"
        try:
            compile_regexp(expression)
        except BadRegexp as error:
            yield f"invalid regular expression {quote(expression)}: {error}"


def _filter_problems(owner: HTTPRouteRule | HTTPService) -> Iterator[str]:
    for changes in (*(owner.filters.headers or ()), *(owner.response_filters.headers or ())):
        yield from _header_problems(changes)
    rewrite = owner.filters.url_rewrite
    if rewrite is not None and _CONTROL_CHARACTER.search(rewrite.path):
        yield f"URLRewrite, {quote(rewrite.path)} is not a valid path"
    yield from _retry_timeout_problems(owner.filters)


def _header_problems(changes: HTTPHeaderFilter) -> Iterator[str]:
    values = [*(changes.add or {}).items(), *(changes.set or {}).items()]
    for name in (*(name for name, _ in values), *(changes.remove or ())):
        if name.lower() == "host" or name.startswith(":"):
            yield f"Headers, a filter cannot change the header {quote(name)}"
        elif not _HEADER_NAME.fullmatch(name) or len(name) > HEADER_BYTES_MAX:
            yield f"Headers, {quote(name)} is not a valid header name"
    for name, value in values:
        if _CONTROL_CHARACTER.search(value) or _utf8_length(value) > HEADER_BYTES_MAX:
            yield f"Headers, the value of {quote(name)} must be one line of at most {HEADER_BYTES_MAX} bytes"


def _retry_timeout_problems(filters: HTTPFilters) -> Iterator[str]:
    if (retry := filters.retry_filter) is not None:
        if not 0 <= retry.num_retries <= UINT32_MAX:
            yield f"RetryFilter, NumRetries must be between 0 and {UINT32_MAX}"
        for condition in retry.retry_on or ():
            if condition not in RETRY_CONDITIONS:
                yield f"RetryFilter, invalid retry condition: {quote(condition)}"
        for status_code in retry.retry_on_status_codes or ():
            if status_code not in STATUS_CODES:
                yield f"RetryFilter, {status_code} is not an HTTP status code"
    timeouts = filters.timeout_filter
    if timeouts is not None and min(timeouts.request_timeout, timeouts.idle_timeout) < 0:
        yield "TimeoutFilter, a timeout cannot be negative"


def _utf8_length(text: str) -> int:
    return len(text.encode("utf-8", "replace"))

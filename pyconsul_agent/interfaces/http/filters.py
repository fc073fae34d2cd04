"""Applies `?filter=` expressions on the routes that the agent serves itself. On other routes, servers filter."""

from __future__ import annotations

from collections.abc import Collection

from pyconsul_agent.interfaces.http.server.message import HTTPError, Request
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import NodeService, Weights
from pyconsul_agent.structs.health import HealthCheck
lazy from pyconsul_agent.query.bexpr.expression import FilterSyntaxError, compile_filter, parse_filter

ERROR_PREFIX = "Failed to create boolean expression evaluator: "
DEFAULT_WEIGHTS = Weights(passing=1, warning=1)
"""The weights shown for a service that has none."""


def filtered_services(request: Request, services: Collection[NodeService]) -> Collection[NodeService]:
    """Return the local services that match the request's filter. Raises HTTPError."""
    if not request.query.get("filter"):
        return services
    weighted_services = [
        service if service.weights else replace(service, weights=DEFAULT_WEIGHTS) for service in services
    ]
    return filter_rows(request, NodeService, weighted_services)


def filter_rows[RowT](request: Request, row_type: type, rows: list[RowT]) -> Collection[RowT]:
    """Return the rows that match the request's filter. Raises HTTPError."""
    text = request.query.get("filter")
    if not text:
        return rows
    try:
        row_filter = compile_filter(text, row_type)
    except ValueError as error:
        raise HTTPError(500, f"{ERROR_PREFIX}{error}") from None
    try:
        return row_filter.select(rows)
    except ValueError as error:
        raise HTTPError(500, str(error)) from None


def filtered_checks(request: Request, checks: Collection[HealthCheck]) -> Collection[HealthCheck]:
    """Return the local checks that match the request's filter. Raises HTTPError.

    compat: 1.10 validates selectors only if there is a check to evaluate, and reports errors without the prefix.
    """
    text = request.query.get("filter")
    if not text:
        return checks
    try:
        parse_filter(text)
        return compile_filter(text, HealthCheck).select(checks) if checks else checks
    except FilterSyntaxError as error:
        raise HTTPError(500, f"{ERROR_PREFIX}{error}") from None
    except ValueError as error:
        raise HTTPError(500, str(error)) from None

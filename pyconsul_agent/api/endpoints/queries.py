"""Prepared queries: stored service lookups that can fail over to other datacenters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Unpack

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    check_names,
    command,
    common_options,
    omit_empty,
    quote_name,
    read_call,
    to_name_list,
    write_call,
)
from pyconsul_agent.api.durations import Duration, duration_text
from pyconsul_agent.api.endpoints.health import Instance, parse_instances
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import Document, first_item_parser, list_parser, parse_id, parser_for

QUERY_PATH = "/v1/query"


class QueryOptions(Options, total=False):
    """Keyword arguments that define a prepared query, in addition to its name and service."""

    tags: Sequence[str]
    """The tags that an instance must have. Prefix a tag with `!` to exclude instances that have it."""
    only_passing: bool
    near: str
    failover: Sequence[str]
    """The datacenters to try, in order, if the local datacenter has no healthy instance."""
    failover_nearest: int
    """How many of the nearest datacenters to try before the ones listed in `failover`."""
    dns_ttl: Duration
    extra: Document
    """Additional fields by their Consul names, such as `Template`, `Session` or `Token`.

    A `Service` field is merged with the other options.
    """


@dataclass(frozen=True, slots=True)
class PreparedQuery:
    """A prepared query. Its nested mappings use Consul's field names."""

    id: str
    name: str
    session: str
    service: Document
    template: Document
    dns: Document


@dataclass(frozen=True, slots=True)
class QueryResult:
    """The instances that a prepared query found, and their datacenter. `peer` is set after failover to a peer."""

    service: str
    datacenter: str
    failovers: int
    instances: tuple[Instance, ...]
    peer: str = ""


class Queries(Group[M]):
    """Operations on prepared queries. Available as `consul.queries`."""

    @operation
    def create(self, name: str, service: str, **options: Unpack[QueryOptions]) -> Call[str]:
        """Create a query and return its ID. DNS serves it as `<name>.query.consul`."""
        return write_call("POST", QUERY_PATH, parse_id, *_build_definition(name, service, options))

    @operation
    def update(self, id: str, name: str, service: str, **options: Unpack[QueryOptions]) -> Call[None]:
        """Replace a query."""
        return command("PUT", f"{QUERY_PATH}/{quote_name(id)}", *_build_definition(name, service, options))

    @operation
    def delete(self, id: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a query."""
        return command("DELETE", f"{QUERY_PATH}/{quote_name(id)}", options)

    @operation
    def get(self, id: str, **options: Unpack[ReadOptions]) -> Call[PreparedQuery | None]:
        """Return the prepared query with the given ID, or None if it does not exist."""
        return read_call(
            f"{QUERY_PATH}/{quote_name(id)}", first_item_parser(PreparedQuery), options, accepted_statuses=MISSING
        )

    @operation
    def all(self, **options: Unpack[ReadOptions]) -> Call[list[PreparedQuery]]:
        """List all queries."""
        return read_call(QUERY_PATH, list_parser(PreparedQuery), options)

    @operation
    def execute(
        self, query: str, *, near: str = "", limit: int = 0, **options: Unpack[ReadOptions]
    ) -> Call[QueryResult]:
        """Run a query by its ID or name. Instances come in random order unless `near` is set. Raises NotFound."""
        call = read_call(
            f"{QUERY_PATH}/{quote_name(query)}/execute", _parse_result, options, {"near": near, "limit": limit or None}
        )
        call.is_blocking = False
        call.essence = _comparison_key
        return call

    @operation
    def explain(self, query: str, **options: Unpack[ReadOptions]) -> Call[PreparedQuery]:
        """Return the query that a name resolves to, with its template filled in. Raises NotFound."""
        call = read_call(
            f"{QUERY_PATH}/{quote_name(query)}/explain",
            lambda value: parser_for(PreparedQuery)(value["Query"]),
            options,
        )
        call.is_blocking = False
        return call


def _build_definition(name: str, service: str, options: QueryOptions) -> tuple[Options, dict[str, Any]]:
    check_names(options, QueryOptions.__optional_keys__)
    extra = options.get("extra", {})
    failover = omit_empty(
        NearestN=options.get("failover_nearest"), Datacenters=to_name_list("failover", options.get("failover", ()))
    )
    lookup = omit_empty(
        Service=service,
        Tags=to_name_list("tags", options.get("tags", ())),
        OnlyPassing=options.get("only_passing"),
        Near=options.get("near"),
        Failover=failover,
    )
    dns = {"DNS": {"TTL": duration_text(options["dns_ttl"])}} if "dns_ttl" in options else {}
    body = {"Name": name, **dns, **extra, "Service": {**lookup, **extra.get("Service", {})}}
    return common_options(options), body


def _parse_result(value: Any) -> QueryResult:
    instances = tuple(parse_instances(value.get("Nodes")))
    peer = value.get("PeerName", "")
    return QueryResult(
        value.get("Service", ""), value.get("Datacenter", ""), value.get("Failovers", 0), instances, peer
    )


def _comparison_key(result: QueryResult) -> object:
    return result.service, result.datacenter, frozenset(result.instances)

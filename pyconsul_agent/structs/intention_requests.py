"""Arguments and replies of the Intention methods."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, newer_field, wire
from pyconsul_agent.structs.intention import Intention, IntentionMutation
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, WriteRequest


class IntentionListRequest(QueryOptions):
    """Arguments of `Intention.List`."""

    datacenter: str = wire("Datacenter", default="")
    legacy: bool = wire("Legacy", default=False)


class IntentionMatchEntry(GoStruct):
    """A service whose intentions are requested."""

    partition: str | None = newer_field("Partition", default=None)
    """The service's partition, or None if the sender does not support peers and JWTs.

    Such a sender receives intentions filtered through `enforceable_intentions`.
    """
    namespace: str = wire("Namespace", default="")
    name: str = wire("Name", default="")
    knows_header_fields: bool = newer_field("KnowsHeaderFields", default=False)
    """A pyconsul extension. Senders that do not set it receive `Contains` and `IgnoreCase` as regular expressions."""


class IntentionQueryMatch(GoStruct):
    """A query for the intentions that match services, as sources or as destinations."""

    type: str = wire("Type", default="")
    entries: tuple[IntentionMatchEntry, ...] | None = wire("Entries", default=None)


class IntentionQueryCheck(GoStruct):
    """A query that checks whether a source may connect to a destination."""

    source_ns: str = wire("SourceNS", default="")
    source_name: str = wire("SourceName", default="")
    destination_ns: str = wire("DestinationNS", default="")
    destination_name: str = wire("DestinationName", default="")
    source_type: str = wire("SourceType", default="")


class IntentionQueryExact(GoStruct):
    """Identifies one intention by its source and destination."""

    source_ns: str = wire("SourceNS", default="")
    source_name: str = wire("SourceName", default="")
    destination_ns: str = wire("DestinationNS", default="")
    destination_name: str = wire("DestinationName", default="")
    source_peer: str = newer_field("SourcePeer", default="")


class IntentionQueryRequest(QueryOptions):
    """Arguments of intention queries: an ID, or one of `match`, `check` and `exact`."""

    datacenter: str = wire("Datacenter", default="")
    intention_id: str = wire("IntentionID", default="")
    match: IntentionQueryMatch | None = wire("Match", default=None)
    check: IntentionQueryCheck | None = wire("Check", default=None)
    exact: IntentionQueryExact | None = wire("Exact", default=None)


class IntentionQueryCheckResponse(GoStruct):
    """Reply of `Intention.Check`."""

    allowed: bool = wire("Allowed", default=False)


class IntentionRequest(WriteRequest):
    """Arguments of `Intention.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    intention: Intention | None = wire("Intention", default=None)
    mutation: IntentionMutation | None = wire("Mutation", default=None)


class IndexedIntentions(QueryMeta):
    """Reply of `Intention.Get`, `Intention.List` and `Internal.GatewayIntentions`."""

    intentions: tuple[Intention, ...] | None = wire("Intentions", default=None)
    data_origin: str = wire("DataOrigin", default="")


class IndexedIntentionMatches(QueryMeta):
    """Reply of `Intention.Match`."""

    matches: tuple[tuple[Intention, ...] | None, ...] | None = wire("Matches", default=None)

"""API calls that the client does not expose. Nearly all of them are used only by the CLI."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.calls import Call, Query, quote_name, read_call, write_call
from pyconsul_agent.api.rows import Document, parse_document, parse_documents


def monitor(level: str, *, as_json: bool = False) -> Call[bytes]:
    """Build a call that streams the agent's log indefinitely."""
    return read_call("/v1/agent/monitor", bytes, {}, {"loglevel": level, "logjson": as_json}, is_raw=True)


def profile(name: str) -> Call[bytes]:
    """Build a call that fetches a profile, such as "heap", from the agent."""
    return read_call(f"/debug/pprof/{quote_name(name)}", bytes, {}, is_raw=True)


def diagnosis() -> Call[Document]:
    """Build a call that fetches the agent's diagnostic findings about itself and its cluster."""
    return read_call("/v1/status/diagnosis", parse_document, {})


def node_with_services(node: str) -> Call[Document]:
    """Build a call that reads a node and its services, keyed by ID.

    Unlike `Catalog.node`, this works before Consul 1.7.
    """
    return read_call(f"/v1/catalog/node/{quote_name(node)}", parse_document, {})


def intention_by_id(method: str, id: str) -> Call[Document]:
    """Build a GET, PUT or DELETE call for an intention, using the legacy API from before Consul 1.9."""
    return Call(method, f"/v1/connect/intentions/{quote_name(id)}", parse_document, {})


def new_intention() -> Call[Document]:
    """Build a call that creates a legacy intention, which is identified by an ID."""
    return write_call("POST", "/v1/connect/intentions", parse_document, {})


def authorize(questions: Sequence[tuple[str, str, str]]) -> Call[list[Document]]:
    """Build a call that checks whether the token has each (resource, name, access) permission."""
    body = [{"Resource": resource, "Segment": name, "Access": access} for resource, name, access in questions]
    return write_call("POST", "/v1/internal/acl/authorize", parse_documents, {}, body)


def key_expiries(prefix: str = "") -> Call[list[Document]]:
    """Build a call that lists the keys under a prefix that have an expiry."""
    return read_call("/v1/kv-expiry/" + (prefix and quote_name(prefix)), parse_documents, {}, {"recurse": True})


def own_token() -> Call[Document]:
    """Build a call that reads the request's own token."""
    return read_call("/v1/acl/token/self", parse_document, {})


def catalog_servers() -> Call[list[Document]]:
    """Build a call that reads the servers' entries in the catalog."""
    return read_call("/v1/catalog/service/consul", parse_documents, {})


def key_transaction(operations: Sequence[Document]) -> Call[Document]:
    """Build a call that applies KV operations in one transaction."""
    return write_call("PUT", "/v1/txn", parse_document, {}, [{"KV": operation} for operation in operations])


def acl_object(method: str, kind: str, id: str, body: Document | None = None) -> Call[Document]:
    """Build a GET, PUT or DELETE call for a "policy" or "role" as raw JSON. A PUT without `id` creates the object."""
    return write_call(method, f"/v1/acl/{kind}/{id}".removesuffix("/"), parse_document, {}, body)


def login_code(user: str) -> Call[Document]:
    """Build a call that creates a one-time code for logging in to the web UI as `user`."""
    return write_call("POST", "/v1/internal/ui/login-code", parse_document, {}, query={"user": user})


def kept_values(change: Document | None) -> Call[Document]:
    """Build a call that lists the prefixes whose values the journal retains, applying `change` first if given."""
    if change is None:
        return read_call("/v1/changes/kept", parse_document, {})
    return write_call("PUT", "/v1/changes/kept", parse_document, {}, change)


def enrollment(method: str, subject: str, body: Document | None = None) -> Call[Document]:
    """Build a call to an enrollment endpoint: "tokens", "machines", "rotation" or "credentials"."""
    return write_call(method, f"/v1/operator/enrollment/{subject}", parse_document, {}, body)


def node_dump(*, is_stale: bool) -> Call[list[Document]]:
    """Build a call that lists every node with its services and checks."""
    return read_call("/v1/internal/ui/nodes", parse_documents, {}, {"stale": is_stale})


def check_changes(node: str, limit: int, *, is_stale: bool) -> Call[Document]:
    """Build a call that reads the latest changes to a node's checks."""
    query: Query = {"kind": "check", "node": node, "newest": True, "limit": limit, "stale": is_stale}
    return read_call("/v1/changes", parse_document, {}, query)


def node_operation(action: str, query: Query) -> Call[Document]:
    """Build a call that performs the "maintenance" or "deregister" action on any node."""
    return write_call("PUT", f"/v1/operator/node/{action}", parse_document, {}).with_query(query)


def problems() -> Call[Document]:
    """Build a call that lists the failing and missing services, machines and gateways."""
    return read_call("/v1/status/problems", parse_document, {})


def dismiss_problem(query: Query) -> Call[Document]:
    """Build a call that dismisses a missing "service", or the lost "servers"."""
    return write_call("PUT", "/v1/operator/notifications/dismiss", parse_document, {}).with_query(query)


def notification_test() -> Call[Document]:
    """Build a call that makes the leader send a test message to each notification receiver."""
    return write_call("POST", "/v1/operator/notifications/test", parse_document, {})


def peerings() -> Call[list[Document]]:
    """Build a call that lists all peerings."""
    return read_call("/v1/peerings", parse_documents, {})


def peering(method: str, name: str) -> Call[Document]:
    """Build a GET or DELETE call for a peering."""
    return write_call(method, f"/v1/peering/{quote_name(name)}", parse_document, {})


def peering_write(action: str, body: Document) -> Call[Document]:
    """Build a call that generates a peering token ("token") or establishes a peering ("establish")."""
    query = {"await-imports": True} if action == "establish" else {}
    return write_call("POST", f"/v1/peering/{action}", parse_document, {}, body, query)


def exported_services() -> Call[list[Document]]:
    """Build a call that lists the exported services and the peers they are exported to."""
    return read_call("/v1/exported-services", parse_documents, {})

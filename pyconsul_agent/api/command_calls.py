"""API calls that the client does not expose. Nearly all of them are used only by the CLI."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.calls import Call, Query, escaped, reading, writing
from pyconsul_agent.api.rows import Document, document, documents


def monitor(level: str, *, as_json: bool = False) -> Call[bytes]:
    """Build a call that streams the agent's log indefinitely."""
    return reading("/v1/agent/monitor", bytes, {}, {"loglevel": level, "logjson": as_json}, is_raw=True)


def profile(name: str) -> Call[bytes]:
    """Build a call that fetches a profile, such as "heap", from the agent."""
    return reading(f"/debug/pprof/{escaped(name)}", bytes, {}, is_raw=True)


def diagnosis() -> Call[Document]:
    """Build a call that fetches the agent's diagnostic findings about itself and its cluster."""
    return reading("/v1/status/diagnosis", document, {})


def node_with_services(node: str) -> Call[Document]:
    """Build a call that reads a node and its services, keyed by ID.

    Unlike `Catalog.node`, this works before Consul 1.7.
    """
    return reading(f"/v1/catalog/node/{escaped(node)}", document, {})


def intention_by_id(method: str, id: str) -> Call[Document]:
    """Build a GET, PUT or DELETE call for an intention, using the legacy API from before Consul 1.9."""
    return Call(method, f"/v1/connect/intentions/{escaped(id)}", document, {})


def new_intention() -> Call[Document]:
    """Build a call that creates a legacy intention, which is identified by an ID."""
    return writing("POST", "/v1/connect/intentions", document, {})


def authorize(questions: Sequence[tuple[str, str, str]]) -> Call[list[Document]]:
    """Build a call that checks whether the token has each (resource, name, access) permission."""
    body = [{"Resource": resource, "Segment": name, "Access": access} for resource, name, access in questions]
    return writing("POST", "/v1/internal/acl/authorize", documents, {}, body)


def key_expiries(prefix: str = "") -> Call[list[Document]]:
    """Build a call that lists the keys under a prefix that have an expiry."""
    return reading("/v1/kv-expiry/" + (prefix and escaped(prefix)), documents, {}, {"recurse": True})


def key_transaction(operations: Sequence[Document]) -> Call[Document]:
    """Build a call that applies KV operations in one transaction."""
    return writing("PUT", "/v1/txn", document, {}, [{"KV": operation} for operation in operations])


def acl_object(method: str, kind: str, id: str, body: Document | None = None) -> Call[Document]:
    """Build a GET, PUT or DELETE call for a "policy" or "role" as raw JSON. A PUT without `id` creates the object."""
    return writing(method, f"/v1/acl/{kind}/{id}".removesuffix("/"), document, {}, body)


def login_code(user: str) -> Call[Document]:
    """Build a call that creates a one-time code for logging in to the web UI as `user`."""
    return writing("POST", "/v1/internal/ui/login-code", document, {}, query={"user": user})


def kept_values(change: Document | None) -> Call[Document]:
    """Build a call that lists the prefixes whose values the journal retains, applying `change` first if given."""
    if change is None:
        return reading("/v1/changes/kept", document, {})
    return writing("PUT", "/v1/changes/kept", document, {}, change)


def enrollment(method: str, subject: str, body: Document | None = None) -> Call[Document]:
    """Build a call to an enrollment endpoint: "tokens", "machines", "rotation" or "credentials"."""
    return writing(method, f"/v1/operator/enrollment/{subject}", document, {}, body)


def node_dump(*, is_stale: bool) -> Call[list[Document]]:
    """Build a call that lists every node with its services and checks."""
    return reading("/v1/internal/ui/nodes", documents, {}, {"stale": is_stale})


def check_changes(node: str, limit: int, *, is_stale: bool) -> Call[Document]:
    """Build a call that reads the latest changes to a node's checks."""
    query: Query = {"kind": "check", "node": node, "newest": True, "limit": limit, "stale": is_stale}
    return reading("/v1/changes", document, {}, query)


def node_order(action: str, query: Query) -> Call[Document]:
    """Build a call that performs the "maintenance" or "deregister" action on any node."""
    return writing("PUT", f"/v1/operator/node/{action}", document, {}).with_query(query)


def problems() -> Call[Document]:
    """Build a call that lists the failing and missing services, machines and gateways."""
    return reading("/v1/status/problems", document, {})


def dismissal(query: Query) -> Call[Document]:
    """Build a call that dismisses a missing "service", or the lost "servers"."""
    return writing("PUT", "/v1/operator/notifications/dismiss", document, {}).with_query(query)


def notification_test() -> Call[Document]:
    """Build a call that makes the leader send a test message to each notification receiver."""
    return writing("POST", "/v1/operator/notifications/test", document, {})


def peerings() -> Call[list[Document]]:
    """Build a call that lists all peerings."""
    return reading("/v1/peerings", documents, {})


def peering(method: str, name: str) -> Call[Document]:
    """Build a GET or DELETE call for a peering."""
    return writing(method, f"/v1/peering/{escaped(name)}", document, {})


def peering_write(action: str, body: Document) -> Call[Document]:
    """Build a call that generates a peering token ("token") or establishes a peering ("establish")."""
    query = {"await-imports": True} if action == "establish" else {}
    return writing("POST", f"/v1/peering/{action}", document, {}, body, query)


def exported_services() -> Call[list[Document]]:
    """Build a call that lists the exported services and the peers they are exported to."""
    return reading("/v1/exported-services", documents, {})

"""Calls that only the command line makes. The client does not offer them as operations."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.calls import Call, Query, escaped, reading, writing
from pyconsul_agent.api.rows import Document, document, documents


def monitor(level: str, *, as_json: bool = False) -> Call[bytes]:
    """The agent's log, without end."""
    return reading("/v1/agent/monitor", bytes, {}, {"loglevel": level, "logjson": as_json}, is_raw=True)


def profile(name: str) -> Call[bytes]:
    """A profile of the agent, such as "heap"."""
    return reading(f"/debug/pprof/{escaped(name)}", bytes, {}, is_raw=True)


def diagnosis() -> Call[Document]:
    """The agent's findings about itself and its cluster."""
    return reading("/v1/status/diagnosis", document, {})


def node_with_services(node: str) -> Call[Document]:
    """A node with its services by ID. Unlike `Catalog.node`, it works before Consul 1.7."""
    return reading(f"/v1/catalog/node/{escaped(node)}", document, {})


def intention_by_id(method: str, id: str) -> Call[Document]:
    """GET, PUT or DELETE of an intention in the API of before Consul 1.9."""
    return Call(method, f"/v1/connect/intentions/{escaped(id)}", document, {})


def new_intention() -> Call[Document]:
    """The creation of an intention that gets an ID."""
    return writing("POST", "/v1/connect/intentions", document, {})


def authorize(questions: Sequence[tuple[str, str, str]]) -> Call[list[Document]]:
    """For each resource, name and access, whether the token has it."""
    body = [{"Resource": resource, "Segment": name, "Access": access} for resource, name, access in questions]
    return writing("POST", "/v1/internal/acl/authorize", documents, {}, body)


def key_expiries() -> Call[list[Document]]:
    """All keys that expire."""
    return reading("/v1/kv-expiry/", documents, {}, {"recurse": True})


def key_transaction(operations: Sequence[Document]) -> Call[Document]:
    """A transaction of these operations on keys."""
    return writing("PUT", "/v1/txn", document, {}, [{"KV": operation} for operation in operations])


def acl_object(method: str, kind: str, id: str, body: Document | None = None) -> Call[Document]:
    """GET, PUT or DELETE of a "policy" or "role" as a document. A PUT without `id` creates one."""
    return writing(method, f"/v1/acl/{kind}/{id}".removesuffix("/"), document, {}, body)


def login_code(user: str) -> Call[Document]:
    """A new code that logs one browser in to the web interface, in this person's name."""
    return writing("POST", "/v1/internal/ui/login-code", document, {}, query={"user": user})


def kept_values(change: Document | None) -> Call[Document]:
    """The prefixes under which the journals keep values, after this change if there is one."""
    if change is None:
        return reading("/v1/changes/kept", document, {})
    return writing("PUT", "/v1/changes/kept", document, {}, change)


def enrollment(method: str, subject: str, body: Document | None = None) -> Call[Document]:
    """A request about the "tokens", "machines", "rotation" or "credentials" of an enrolled cluster."""
    return writing(method, f"/v1/operator/enrollment/{subject}", document, {}, body)


def node_dump(*, is_stale: bool) -> Call[list[Document]]:
    """Every node with its services and checks."""
    return reading("/v1/internal/ui/nodes", documents, {}, {"stale": is_stale})


def check_changes(node: str, limit: int, *, is_stale: bool) -> Call[Document]:
    """The newest changes to the checks of a node."""
    query: Query = {"kind": "check", "node": node, "newest": True, "limit": limit, "stale": is_stale}
    return reading("/v1/changes", document, {}, query)


def node_order(action: str, query: Query) -> Call[Document]:
    """A change of "maintenance" on any node, or a "deregister"."""
    return writing("PUT", f"/v1/operator/node/{action}", document, {}).with_query(query)


def notification_test() -> Call[Document]:
    """A test message from the leader to each receiver of notifications."""
    return writing("POST", "/v1/operator/notifications/test", document, {})


def peerings() -> Call[list[Document]]:
    """Every peering."""
    return reading("/v1/peerings", documents, {})


def peering(method: str, name: str) -> Call[Document]:
    """A GET or DELETE of one peering."""
    return writing(method, f"/v1/peering/{escaped(name)}", document, {})


def peering_write(action: str, body: Document) -> Call[Document]:
    """A request for a "token", or to "establish" a peering."""
    query = {"await-imports": True} if action == "establish" else {}
    return writing("POST", f"/v1/peering/{action}", document, {}, body, query)


def exported_services() -> Call[list[Document]]:
    """The exported services with their peers."""
    return reading("/v1/exported-services", documents, {})

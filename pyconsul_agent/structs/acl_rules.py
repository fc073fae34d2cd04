"""Parsed ACL policies, in the format that servers send when resolving legacy pre-1.4 tokens."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire


class AgentRule(GoStruct):
    """A rule that controls access to a node's agent API (Consul's `acl.AgentRule`)."""

    node: str = wire("Node", default="")
    policy: str = wire("Policy", default="")


class EventRule(GoStruct):
    """A rule that controls access to user events by name (Consul's `acl.EventRule`)."""

    event: str = wire("Event", default="")
    policy: str = wire("Policy", default="")


class KeyRule(GoStruct):
    """A rule that controls access to a key or key prefix (Consul's `acl.KeyRule`)."""

    prefix: str = wire("Prefix", default="")
    policy: str = wire("Policy", default="")


class NodeRule(GoStruct):
    """A rule that controls access to a node in the catalog (Consul's `acl.NodeRule`)."""

    name: str = wire("Name", default="")
    policy: str = wire("Policy", default="")


class PreparedQueryRule(GoStruct):
    """A rule that controls access to prepared queries by name (Consul's `acl.PreparedQueryRule`)."""

    prefix: str = wire("Prefix", default="")
    policy: str = wire("Policy", default="")


class ServiceRule(GoStruct):
    """A rule that controls access to a service and its intentions (Consul's `acl.ServiceRule`)."""

    name: str = wire("Name", default="")
    policy: str = wire("Policy", default="")
    intentions: str = wire("Intentions", default="")


class SessionRule(GoStruct):
    """A rule that controls access to a node's sessions (Consul's `acl.SessionRule`)."""

    node: str = wire("Node", default="")
    policy: str = wire("Policy", default="")


class ParsedPolicy(GoStruct):
    """All rules of a policy, by kind and by exact or prefix match (Consul's `acl.Policy`)."""

    id: str = wire("ID", default="")
    revision: int = wire("Revision", default=0)
    acl: str = wire("ACL", default="")
    agents: tuple[AgentRule, ...] | None = wire("Agents", default=None)
    agent_prefixes: tuple[AgentRule, ...] | None = wire("AgentPrefixes", default=None)
    keys: tuple[KeyRule, ...] | None = wire("Keys", default=None)
    key_prefixes: tuple[KeyRule, ...] | None = wire("KeyPrefixes", default=None)
    nodes: tuple[NodeRule, ...] | None = wire("Nodes", default=None)
    node_prefixes: tuple[NodeRule, ...] | None = wire("NodePrefixes", default=None)
    services: tuple[ServiceRule, ...] | None = wire("Services", default=None)
    service_prefixes: tuple[ServiceRule, ...] | None = wire("ServicePrefixes", default=None)
    sessions: tuple[SessionRule, ...] | None = wire("Sessions", default=None)
    session_prefixes: tuple[SessionRule, ...] | None = wire("SessionPrefixes", default=None)
    events: tuple[EventRule, ...] | None = wire("Events", default=None)
    event_prefixes: tuple[EventRule, ...] | None = wire("EventPrefixes", default=None)
    prepared_queries: tuple[PreparedQueryRule, ...] | None = wire("PreparedQueries", default=None)
    prepared_query_prefixes: tuple[PreparedQueryRule, ...] | None = wire("PreparedQueryPrefixes", default=None)
    keyring: str = wire("Keyring", default="")
    operator: str = wire("Operator", default="")

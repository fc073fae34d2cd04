"""A reimplementation of the Consul agent in Python.

Programs and tests can run a real agent or cluster in their own process (docs/guides/embedded-agents.md):

    from pyconsul_agent import Agent, Cluster

`Consul` is the API client for applications (docs/guides/python-client.md).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pyconsul_agent.api.balancing.discovery import Address
    from pyconsul_agent.api.balancing.resolver import ServiceResolver
    from pyconsul_agent.api.calls import Options, ReadOptions
    from pyconsul_agent.api.client import BlockingClient, Client
    from pyconsul_agent.api.connect.service import ServiceTLS
    from pyconsul_agent.api.connection import Connection
    from pyconsul_agent.api.consul import Consul
    from pyconsul_agent.api.durations import Duration
    from pyconsul_agent.api.endpoints.acl import ACL, Grants
    from pyconsul_agent.api.endpoints.acl_rows import AuthMethod, BindingRule, Link, Policy, Role, Token
    from pyconsul_agent.api.endpoints.agent import LocalAgent, LocalHealth, Member
    from pyconsul_agent.api.endpoints.catalog import Catalog, CatalogService, NodeServices
    from pyconsul_agent.api.endpoints.changes import (
        Change,
        ChangedField,
        ChangeOptions,
        Changes,
        ConfigVersion,
        Rollback,
        RollbackStep,
        Version,
    )
    from pyconsul_agent.api.endpoints.checks import Check, CheckOptions, ProbeOptions
    from pyconsul_agent.api.endpoints.events import Event, Events
    from pyconsul_agent.api.endpoints.health import Health, HealthCheck, Instance, Node, ServiceInfo, Status
    from pyconsul_agent.api.endpoints.kv import KV
    from pyconsul_agent.api.endpoints.kv_calls import Entry, Expiry
    from pyconsul_agent.api.endpoints.mesh import CA, ConfigEntries, Intention, Intentions, Leaf, Root
    from pyconsul_agent.api.endpoints.operator import Keyring, Operator, RaftServer, Snapshots
    from pyconsul_agent.api.endpoints.peerings import Peering, Peerings
    from pyconsul_agent.api.endpoints.queries import PreparedQuery, Queries, QueryOptions, QueryResult
    from pyconsul_agent.api.endpoints.sessions import Session, Sessions
    from pyconsul_agent.api.endpoints.txn import Txn, TxnResult
    from pyconsul_agent.api.errors import (
        ACLDisabled,
        APIError,
        BadRequest,
        ChangesGone,
        LockConflict,
        LockLost,
        LockTimeout,
        NoAnswer,
        NoInstance,
        NoLeader,
        NotFound,
        PermissionDenied,
        RateLimited,
        RequestFailed,
        RequestTimeout,
        TokenNotFound,
        TooLarge,
        TransactionFailed,
        UnknownDatacenter,
    )
    from pyconsul_agent.api.live_settings import LiveSettings
    from pyconsul_agent.api.locking.elections import Election
    from pyconsul_agent.api.locking.locks import Lock
    from pyconsul_agent.api.operations import Awaited, Blocking
    from pyconsul_agent.api.rows import Document
    from pyconsul_agent.api.services import Service
    from pyconsul_agent.api.serving.registration import Registration
    from pyconsul_agent.api.serving.web_service import WebService
    from pyconsul_agent.api.transport import Reply
    from pyconsul_agent.api.transports.lanes import Limits
    from pyconsul_agent.embed.agent import Agent
    from pyconsul_agent.embed.cluster import Cluster
    from pyconsul_agent.embed.trace import RecordedRequest
    from pyconsul_agent.errors import ConfigError, ConsulError
    from pyconsul_agent.version import VERSION as __version__
    from pyconsul_agent.wire.spiffe import Identity

__all__ = [  # noqa: RUF022
    "ACL",
    "ACLDisabled",
    "APIError",
    "Address",
    "Agent",
    "AuthMethod",
    "Awaited",
    "BadRequest",
    "BindingRule",
    "Blocking",
    "BlockingClient",
    "CA",
    "Catalog",
    "CatalogService",
    "Check",
    "CheckOptions",
    "Client",
    "Cluster",
    "ConfigEntries",
    "ConfigError",
    "Connection",
    "Consul",
    "ConsulError",
    "Document",
    "Duration",
    "Entry",
    "Event",
    "Expiry",
    "Events",
    "Grants",
    "Health",
    "HealthCheck",
    "Identity",
    "Instance",
    "Intention",
    "Intentions",
    "KV",
    "Keyring",
    "Leaf",
    "Link",
    "LocalAgent",
    "LocalHealth",
    "Lock",
    "LockConflict",
    "LockLost",
    "LockTimeout",
    "Member",
    "NoAnswer",
    "NoLeader",
    "Node",
    "NodeServices",
    "NotFound",
    "Operator",
    "Options",
    "PermissionDenied",
    "Policy",
    "PreparedQuery",
    "ProbeOptions",
    "Queries",
    "QueryOptions",
    "QueryResult",
    "RaftServer",
    "RateLimited",
    "ReadOptions",
    "RecordedRequest",
    "Registration",
    "Reply",
    "RequestFailed",
    "RequestTimeout",
    "Role",
    "Root",
    "Service",
    "ServiceInfo",
    "ServiceResolver",
    "ServiceTLS",
    "Session",
    "Sessions",
    "Snapshots",
    "Status",
    "Token",
    "TokenNotFound",
    "TooLarge",
    "TransactionFailed",
    "Txn",
    "TxnResult",
    "UnknownDatacenter",
    "WebService",
    "Change",
    "ChangeOptions",
    "Changes",
    "ChangesGone",
    "Version",
    "Limits",
    "__version__",
    "ChangedField",
    "ConfigVersion",
    "Rollback",
    "RollbackStep",
    "Election",
    "LiveSettings",
    "NoInstance",
    "Peering",
    "Peerings",
]

_NAMES_BY_MODULE = {
    "api.endpoints.acl": "ACL Grants",
    "api.endpoints.acl_rows": "AuthMethod BindingRule Link Policy Role Token",
    "api.endpoints.agent": "LocalAgent LocalHealth Member",
    "api.calls": "Options ReadOptions",
    "api.endpoints.catalog": "Catalog CatalogService NodeServices",
    "api.endpoints.changes": "Change ChangedField ChangeOptions Changes ConfigVersion Rollback RollbackStep Version",
    "api.endpoints.checks": "Check CheckOptions ProbeOptions",
    "api.client": "BlockingClient Client",
    "api.connect.service": "ServiceTLS",
    "api.connection": "Connection",
    "api.consul": "Consul",
    "api.balancing.discovery": "Address",
    "api.durations": "Duration",
    "api.locking.elections": "Election",
    "api.errors": (
        "ACLDisabled APIError BadRequest LockConflict LockLost LockTimeout NoAnswer NoLeader NotFound "
        "PermissionDenied RateLimited RequestFailed RequestTimeout TokenNotFound TooLarge TransactionFailed "
        "UnknownDatacenter ChangesGone NoInstance"
    ),
    "api.endpoints.events": "Event Events",
    "api.endpoints.health": "Health HealthCheck Instance Node ServiceInfo Status",
    "api.endpoints.kv": "KV",
    "api.endpoints.kv_calls": "Entry Expiry",
    "api.live_settings": "LiveSettings",
    "api.locking.locks": "Lock",
    "api.endpoints.mesh": "CA ConfigEntries Intention Intentions Leaf Root",
    "api.operations": "Awaited Blocking",
    "api.endpoints.operator": "Keyring Operator RaftServer Snapshots",
    "api.endpoints.peerings": "Peering Peerings",
    "api.endpoints.queries": "PreparedQuery Queries QueryOptions QueryResult",
    "api.serving.registration": "Registration",
    "api.balancing.resolver": "ServiceResolver",
    "api.rows": "Document",
    "api.services": "Service",
    "api.endpoints.sessions": "Session Sessions",
    "api.transport": "Reply",
    "api.transports.lanes": "Limits",
    "api.endpoints.txn": "Txn TxnResult",
    "api.serving.web_service": "WebService",
    "embed.agent": "Agent",
    "embed.cluster": "Cluster",
    "embed.trace": "RecordedRequest",
    "errors": "ConfigError ConsulError",
    "wire.spiffe": "Identity",
}
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names.split()}
"""The module that defines each public name. Names are imported on first use, so that the CLI starts quickly."""


def _import_name(name: str) -> Any:
    if name == "__version__":
        from pyconsul_agent.version import VERSION

        return VERSION
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    from pyconsul_agent.api.extras import require_dependencies
    from pyconsul_agent.env.gc_pause import pause_gc

    with pause_gc(), require_dependencies(f"{__name__}.{name}"):
        attribute = getattr(import_module(f"{__name__}.{_MODULE_BY_NAME[name]}"), name)
    globals()[name] = attribute
    return attribute


if not TYPE_CHECKING:  # a type checker would accept every misspelt name
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

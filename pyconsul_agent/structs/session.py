"""Data types for sessions, which hold locks on keys."""

from __future__ import annotations

from pyconsul_agent.structs.base import Duration, GoStruct, wire


class ServiceCheck(GoStruct):
    """A service's check that a session depends on."""

    id: str = wire("ID", default="")
    namespace: str = wire("Namespace", default="")


class Session(GoStruct):
    """A session, which can hold locks.

    It is invalidated when its node is deregistered, one of its checks becomes critical, or its TTL expires.
    """

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    node: str = wire("Node", default="")
    lock_delay: Duration = wire("LockDelay", default=Duration(0))
    behavior: str = wire("Behavior", default="")
    ttl: str = wire("TTL", default="")
    node_checks: tuple[str, ...] | None = wire("NodeChecks", default=None)
    service_checks: tuple[ServiceCheck, ...] | None = wire("ServiceChecks", default=None)
    checks: tuple[str, ...] | None = wire("Checks", default=None, json_omit=True)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)

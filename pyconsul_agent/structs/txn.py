"""Operations and results of multi-key transactions."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.intention import Intention, IntentionMutation
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.slices import HoldsValue


class TxnKVOp(GoStruct):
    """A transaction's operation on a key."""

    verb: str = wire("Verb", default="")
    dir_ent: DirEntry = wire("DirEnt", default=DirEntry())


class TxnNodeOp(GoStruct):
    """A transaction's operation on a node."""

    verb: str = wire("Verb", default="")
    node: Node = wire("Node", default=Node())


class TxnServiceOp(GoStruct):
    """A transaction's operation on an instance."""

    verb: str = wire("Verb", default="")
    node: str = wire("Node", default="")
    service: NodeService = wire("Service", default=NodeService())


class TxnCheckOp(GoStruct):
    """A transaction's operation on a check."""

    verb: str = wire("Verb", default="")
    check: HealthCheck = wire("Check", default=HealthCheck())


class TxnSessionOp(GoStruct):
    """A transaction's operation on a session."""

    verb: str = wire("Verb", default="")
    session: Session = wire("Session", default=Session())


class TxnIntentionOp(GoStruct):
    """A transaction's operation on an intention."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    intention: Intention | None = wire("Intention", default=None)
    mutation: IntentionMutation | None = wire("Mutation", default=None)
    token: str = wire("Token", default="")


class TxnOp(GoStruct):
    """One operation of a transaction; one of its fields is set."""

    kv: TxnKVOp | None = wire("KV", default=None)
    node: TxnNodeOp | None = wire("Node", default=None)
    service: TxnServiceOp | None = wire("Service", default=None)
    check: TxnCheckOp | None = wire("Check", default=None)
    session: TxnSessionOp | None = wire("Session", default=None)
    intention: TxnIntentionOp | None = wire("Intention", default=None)


class TxnResult(GoStruct, HoldsValue):
    """One row that a transaction returns; one of its fields is set."""

    kv: DirEntry | None = wire("KV", default=None, json_omit=True)
    node: Node | None = wire("Node", default=None, json_omit=True)
    service: NodeService | None = wire("Service", default=None, json_omit=True)
    check: HealthCheck | None = wire("Check", default=None, json_omit=True)

    @property
    def value(self) -> bytes | None:
        """The key's value, if this result is a KV entry."""
        return None if self.kv is None else self.kv.value


class TxnError(GoStruct):
    """Why the operation at `op_index` failed."""

    op_index: int = wire("OpIndex", default=0)
    what: str = wire("What", default="")


def peer_of_op(op: TxnOp) -> str:
    """Return the cluster peer that an operation refers to, or an empty string."""
    if op.node is not None and op.node.node.peer_name:
        return op.node.node.peer_name
    if op.service is not None and op.service.service.peer_name:
        return op.service.service.peer_name
    return op.check.check.peer_name if op.check is not None else ""

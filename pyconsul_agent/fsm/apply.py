"""The commands of the replicated log: maps each type byte to the function that applies it.

Each function decodes its request, calls the state store and returns the caller's result. A rejected command returns its
exception as a value, changes nothing, and still consumes the index. Nothing here is random or reads a clock that could
differ between servers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.errors import ConsulError, DecodeError, RPCError
from pyconsul_agent.fsm.unknown import NotApplied, decode_noting_losses, type_name
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.state import (
    config_entry,
    coordinate,
    dropped_data,
    imports,
    indexes,
    intention,
    kv,
    mixed_servers,
    prepared_query,
    registration,
    system,
    tombstone,
    virtual_ip,
)
from pyconsul_agent.state import session as sessions
from pyconsul_agent.state import txn as transactions
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.base import Duration, wire
from pyconsul_agent.structs.commands import FEATURE_GATES, IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.federation import FederationStateRequest
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.structs.intention_requests import IntentionRequest
from pyconsul_agent.structs.key_expiry import KEYS_AGED_OP
from pyconsul_agent.structs.requests import (
    AutopilotSetConfigRequest,
    DeregisterRequest,
    KVSRequest,
    PreparedQueryRequest,
    RegisterRequest,
    SessionRequest,
    TxnRequest,
)
from pyconsul_agent.structs.system import SystemMetadataRequest, TombstoneRequest
from pyconsul_agent.structs.txn import peer_of_op
from pyconsul_agent.structs.virtual_ip import ManualIPsResponse, ServiceVirtualIP
from pyconsul_agent.wire.msgpack import decode
lazy from pyconsul_agent.fsm import apply_acl, apply_connect_ca
lazy from pyconsul_agent.fsm.opaque import commands

ACL_COMMANDS = frozenset(kind for kind in CommandType if kind.name.startswith("ACL"))
NEWER_COMMAND_TYPES = frozenset(
    kind for kind in CommandType if CommandType.SERVICE_VIRTUAL_IP <= kind <= CommandType.RESOURCE
)
"""Types added after Consul 1.10: cluster peering, resources, and numbers that only snapshots use."""
OPAQUE_COMMANDS = frozenset(kind for kind in NEWER_COMMAND_TYPES if kind.name.startswith(("PEERING", "RESOURCE")))
"""The command types whose rows are stored as undecoded protobuf messages (see `fsm.opaque`)."""
UNIMPLEMENTED_COMMANDS = (NEWER_COMMAND_TYPES - OPAQUE_COMMANDS) | {CommandType.AREA, CommandType.CONNECT_CA_PROVIDER}
"""Known commands that are not implemented. Applying one only records that it was dropped."""


class UnknownCommand(ConsulError):
    """A command of a type that this version does not know. The server must stop rather than diverge."""


class OperationOnly(Record, kw_only=True):
    """Only the `Op` field of a request, for dispatching without decoding the rest."""

    op: str = wire("Op", "")


Handler = Callable[[Txn, bytes], Any]


def _apply_register(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, RegisterRequest, body)
    if imports.referenced_peers(request):
        imports.register(txn, request)
    else:
        registration.register(txn, request)


def _apply_deregister(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, DeregisterRequest, body)
    if request.peer_name:
        imports.deregister(txn, request)
    else:
        registration.deregister(txn, request.node, request.service_id, request.check_id)


def _apply_kvs(txn: Txn, body: bytes) -> bool | None:
    return apply_decoded_kvs(decode(KVSRequest, body), txn, body)


def apply_decoded_kvs(request: KVSRequest, txn: Txn, body: bytes) -> bool | None:
    """Apply a KV command whose body has been decoded."""
    txn.op = request.op
    result = _write_key(txn, request)
    if request.expire_after > 0 and result is not False and not request.op.startswith("delete"):
        txn.expire(request.dir_ent.key, request.expire_after)
    return result


def _write_key(txn: Txn, request: KVSRequest) -> bool | None:
    entry = request.dir_ent
    match request.op:
        case "set":
            kv.put(txn, entry)
        case "delete":
            kv.delete(txn, entry.key)
        case "delete-tree":
            kv.delete_tree(txn, entry.key)
        case "delete-cas":
            return kv.compare_and_delete(txn, entry.key, entry.modify_index)
        case "cas":
            return kv.compare_and_set(txn, entry) is not None
        case "lock":
            return kv.lock(txn, entry) is not None
        case "unlock":
            return kv.unlock(txn, entry) is not None
        case _:
            raise RPCError(f"Invalid KVS operation '{request.op}'")
    return None


def _apply_session(txn: Txn, body: bytes) -> str | None:
    request = decode_noting_losses(txn, SessionRequest, body)
    txn.op = request.op
    if request.op == "create":
        registration.on_session_changed(txn, sessions.create(txn, request.session))
        return request.session.id
    if request.op == "destroy":
        if ended_session := sessions.destroy(txn, request.session.id):
            registration.on_session_changed(txn, ended_session)
        return None
    raise RPCError(f"Invalid Session operation '{request.op}'")


def _apply_tombstone(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, TombstoneRequest, body)
    txn.op = request.op
    if request.op != "reap":
        raise RPCError(f"Invalid Tombstone operation '{request.op}'")
    tombstone.reap(txn, request.reap_index)


def _apply_coordinates(txn: Txn, body: bytes) -> None:
    coordinate.batch_update(txn, decode(list[Coordinate], body))


def _apply_prepared_query(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, PreparedQueryRequest, body)
    txn.op = request.op
    if request.query is None:
        raise RPCError("Missing Query ID")
    if request.op in ("create", "update"):
        prepared_query.put(txn, request.query)
    elif request.op == "delete":
        prepared_query.delete(txn, request.query.id)
    else:
        raise RPCError(f"Invalid PreparedQuery operation '{request.op}'")


def _apply_txn(txn: Txn, body: bytes) -> transactions.Outcome | None:
    return apply_decoded_txn(decode_noting_losses(txn, TxnRequest, body), txn, body)


def apply_decoded_txn(request: TxnRequest, txn: Txn, body: bytes) -> transactions.Outcome | None:
    """Apply a transaction whose body has been decoded."""
    ops = request.ops or ()
    if not any(map(peer_of_op, ops)):
        return transactions.run(txn, ops)
    # The only transaction on imported rows is the one that a Consul leader uses to clean up a terminated peering.
    for op in ops:
        if op.kv is not None or op.node is None or op.node.verb != "delete" or not op.node.node.peer_name:
            raise NotApplied("transactions on nodes and services of cluster peers")
        imports.ImportedNode(txn, op.node.node.peer_name, op.node.node.node).delete()
    return None


def _apply_autopilot(txn: Txn, body: bytes) -> bool | None:
    request = decode_noting_losses(txn, AutopilotSetConfigRequest, body)
    was_applied = system.set_autopilot_config(txn, request.config, compare=request.cas)
    return was_applied if request.cas else None


def _apply_config_entry(txn: Txn, body: bytes) -> bool | None:
    request = decode_noting_losses(txn, ConfigEntryRequest, body)
    txn.op = request.op
    entry = request.entry
    if entry is None:
        raise DecodeError("the config entry command contains no entry")
    txn.of = entry_kind(entry)
    if request.op == "upsert":
        config_entry.put(txn, entry)
        return True
    if request.op in ("upsert-cas", "upsert-with-status-cas"):
        return config_entry.compare_and_set(txn, entry.modify_index, entry, with_status="status" in request.op)
    if request.op == "delete":
        config_entry.delete(txn, entry_kind(entry), entry_name(entry))
        return None
    if request.op == "delete-cas":
        return config_entry.compare_and_delete(txn, entry.modify_index, entry_kind(entry), entry_name(entry))
    raise RPCError(f"invalid config entry operation type: {request.op}")


def _apply_intention(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, IntentionRequest, body)
    txn.op = request.op
    if request.mutation is not None:
        intention.mutate(txn, request.op, request.mutation)
        return
    row = request.intention or Intention()
    match request.op:
        case "create" | "update":
            intention.check_not_migrated(txn)
            intention.put_legacy_row(txn, row)
        case "delete":
            intention.check_not_migrated(txn)
            intention.delete_legacy_row(txn, row.id)
        case "delete-all":
            intention.delete_all_rows(txn)
        case _:
            raise RPCError(f"Invalid Intention operation '{request.op}'")


def _acl_handler(kind: int) -> Handler:
    def handler(txn: Txn, body: bytes) -> Any:
        return apply_acl.HANDLERS[kind](txn, body)

    return handler


def _apply_ca_command(txn: Txn, body: bytes) -> Any:
    return apply_connect_ca.apply(txn, body)


def _apply_leaf(txn: Txn, body: bytes) -> int:
    txn.op = decode(OperationOnly, body).op
    txn.set_index("connect-ca-leaf-certs")
    return txn.index


def _apply_federation_state(txn: Txn, body: bytes) -> bool | None:
    request = decode_noting_losses(txn, FederationStateRequest, body)
    txn.op = request.op
    if request.state is None or request.op not in ("upsert", "delete"):
        raise RPCError(f"Invalid FederationState operation '{request.op}'")
    txn.of = request.state.datacenter
    if request.op == "upsert":
        system.set_federation_state(txn, request.state)
        return True
    system.delete_federation_state(txn, request.state.datacenter)
    return None


def _apply_system_metadata(txn: Txn, body: bytes) -> bool | None:
    request = decode_noting_losses(txn, SystemMetadataRequest, body)
    txn.op = request.op
    if request.op == system.NODE_INDEXES:
        txn.set_index(system.NODE_INDEXES)
        return True
    if request.op == KEYS_AGED_OP and request.entry is not None:
        txn.store.expiries.age(request.entry.modify_index, Duration(int(request.entry.value)), txn.now)
        txn.store.on_expiries_changed()
        return True
    if request.entry is None or request.op not in ("upsert", "delete"):
        raise RPCError(f"Invalid SystemMetadata operation '{request.op}'")
    if request.op == "upsert":
        system.set_metadata(txn, request.entry)
        return True
    system.delete_metadata(txn, request.entry.key)
    return None


def _apply_manual_virtual_ips(txn: Txn, body: bytes) -> ManualIPsResponse:
    return virtual_ip.set_manual_ips(txn, decode_noting_losses(txn, ServiceVirtualIP, body))


def _opaque_handler(kind: int) -> Handler:
    def handler(txn: Txn, body: bytes) -> None:
        commands.apply(txn, kind, body)

    return handler


HANDLERS: dict[int, Handler] = {
    CommandType.REGISTER: _apply_register,
    CommandType.DEREGISTER: _apply_deregister,
    CommandType.KVS: _apply_kvs,
    CommandType.SESSION: _apply_session,
    CommandType.TOMBSTONE: _apply_tombstone,
    CommandType.COORDINATES: _apply_coordinates,
    CommandType.PREPARED_QUERY: _apply_prepared_query,
    CommandType.TXN: _apply_txn,
    CommandType.AUTOPILOT: _apply_autopilot,
    CommandType.INTENTION: _apply_intention,
    CommandType.CONNECT_CA: _apply_ca_command,
    CommandType.CONFIG_ENTRY: _apply_config_entry,
    CommandType.CONNECT_CA_LEAF: _apply_leaf,
    CommandType.FEDERATION_STATE: _apply_federation_state,
    CommandType.SYSTEM_METADATA: _apply_system_metadata,
    CommandType.UPDATE_VIRTUAL_IP: _apply_manual_virtual_ips,
    **{kind: _opaque_handler(kind) for kind in sorted(OPAQUE_COMMANDS)},
    **{kind: _acl_handler(kind) for kind in sorted(ACL_COMMANDS)},
}


def _unimplemented_handler(kind: int) -> Handler:
    def handler(txn: Txn, body: bytes) -> None:
        raise NotApplied(f"commands of {type_name(kind)}")

    return handler


def find_handler(kind: int) -> Handler | None:
    """Return the handler for a type byte, or None if the command must be skipped. Raises UnknownCommand."""
    handler = HANDLERS.get(kind & ~IGNORE_UNKNOWN)
    if handler is None and not kind & IGNORE_UNKNOWN and kind != FEATURE_GATES:
        if kind in UNIMPLEMENTED_COMMANDS:
            return _unimplemented_handler(kind)
        raise UnknownCommand(f"unknown command type {kind} in the log: written by a newer version?")
    return handler


DEFECT_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)
"""The exceptions that a bug in a handler raises on every server alike. Memory and stack exhaustion are excluded."""


class Defect(RPCError):
    """The result of a command that a bug prevents from being applied. It is the same on every server."""

    def __init__(self, error: Exception) -> None:
        super().__init__(f"internal error: command cannot be applied: {type(error).__name__}: {error}")
        self.error = error


def run_command(txn: Txn, handler: Handler, body: bytes) -> Any:
    """Apply one command in `txn`, then commit or abort it. Return the result, or the error as a value."""
    try:
        result = handler(txn, body)
        indexes.bump_outdated_indexes(txn)
    except NotApplied as error:
        txn.undo()
        dropped_data.record_loss(txn, str(error))
        result = error
    except (RPCError, DecodeError) as error:
        txn.abort()
        return error
    except DEFECT_ERRORS as error:
        # An entry that triggers a bug must not crash every server on every start. All servers run the same code on the
        # same state, so all of them reject it.
        txn.abort()
        return Defect(error)
    except BaseException:
        txn.abort()
        raise
    if isinstance(result, transactions.Outcome) and result.errors:
        txn.abort()
        if result.commits_at_consul:
            mixed_servers.store_differences(txn, mixed_servers.IGNORED_CAS_FAILURE)
    else:
        txn.commit()
        if txn.splits:
            mixed_servers.store_differences(txn, *txn.splits)
    return result

"""Peerings, their trust bundles and their secrets (docs/internals/raft.md#peerings-and-resources).

Consul checks these commands when it applies them, so the log also holds some that change nothing. Those raise RPCError.
"""

from __future__ import annotations

from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.fsm.opaque.rows import MessageTable
from pyconsul_agent.state.keys import PEERING_INDEX, row_id, uuid_key
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.raw_message import RawMessage

# Fields of a peering.
ID = 1
NAME = 2
DELETED_AT = 4
STATE = 6
CA_PEMS = 8
ADDRESSES = 10
CREATE_INDEX = 11
MODIFY_INDEX = 12
STREAM_STATUS = 13
REMOTE = 17
MANUAL_ADDRESSES = 18

# Three of a peering's states.
PENDING = 1
DELETING = 5
TERMINATED = 6

# Fields of a trust bundle, in addition to NAME.
ROOT_PEMS = 4
BUNDLE_CREATE_INDEX = 6
BUNDLE_MODIFY_INDEX = 7

# Fields of a peering's secrets, in addition to ID.
ESTABLISHMENT = 2
STREAM = 3

# Fields of a request to change the secrets, in addition to ID.
GENERATE = 2
EXCHANGE = 3
PROMOTE = 4
ESTABLISH = 5

EMPTY_MESSAGE = RawMessage()


def _name_key(row: RawMessage) -> bytes:
    return fold(row.text(NAME))


def _id_key(row: RawMessage) -> bytes:
    return row_id(row.text(ID))


def secrets_of(row: RawMessage) -> tuple[str, str, str]:
    """Return the establishment secret, and the stream's active and pending secrets."""
    stream = row.message(STREAM)
    return row.message(ESTABLISHMENT).text(1), stream.text(1), stream.text(2)


PEERINGS = MessageTable(CommandType.PEERING_WRITE, "", _name_key, lambda row: [_id_key(row)], PEERING_INDEX)
BUNDLES = MessageTable(CommandType.PEERING_TRUST_BUNDLE_WRITE, "", _name_key, index="peering-trust-bundles")
SECRETS = MessageTable(
    CommandType.PEERING_SECRETS_WRITE,
    "",
    _id_key,
    lambda row: [row_id(secret) for secret in secrets_of(row) if secret],
)


def active_peerings(store: Store) -> tuple[str, ...]:
    """Return the names of the peerings that have not been terminated or marked for deletion."""
    peerings = (RawMessage(row.data) for row in PEERINGS.all(store.tables))
    return tuple(peering.text(NAME) for peering in peerings if not _has_ended(peering))


def _is_dialer(peering: RawMessage) -> bool:
    return ADDRESSES in peering.numbers or MANUAL_ADDRESSES in peering.numbers


def _is_deleted(peering: RawMessage) -> bool:
    return bool(peering.message(DELETED_AT).data)


def _has_ended(peering: RawMessage) -> bool:
    return _is_deleted(peering) or peering.integer(STATE) == TERMINATED


def _knows_remote(peering: RawMessage) -> bool:
    """Return whether the peering names the peer's partition, datacenter or locality."""
    remote = peering.message(REMOTE)
    return bool(remote.text(1) or remote.text(2) or remote.message(3).data)


def _parse_uuid(text: str) -> bytes:
    try:
        return uuid_key(text)
    except ValueError as error:
        raise RPCError(str(error)) from error


def write(txn: Txn, request: RawMessage) -> None:
    """Create or replace the peering in field 1, then update its secrets from field 2."""
    if 1 not in request.only(1, 2, 3).numbers:
        raise DecodeError("the peering command contains no peering")
    row = request.message(1)
    state = row.integer(STATE)
    old_peering = PEERINGS.get(txn, _name_key(row))
    if not _name_key(row) or _is_deleted(row) != (state == DELETING):
        raise RPCError("a peering needs a name, and a deletion time if and only if it is being deleted")
    if old_peering is None:
        if PEERINGS.find(txn, _parse_uuid(row.text(ID))) or _has_ended(row):
            raise RPCError("a new peering needs an unused ID and must not be deleted or terminated")
        row = row.replace({STATE: state or PENDING, CREATE_INDEX: txn.index})
    else:
        row = _updated_peering(old_peering, row)
    if _has_ended(row):
        SECRETS.delete(txn, _id_key(row))
    PEERINGS.put(txn, row.replace({MODIFY_INDEX: txn.index}))
    write_secrets(txn, request.message(2))


def _updated_peering(old_peering: RawMessage, row: RawMessage) -> RawMessage:
    old_state = old_peering.integer(STATE)
    new_state = row.integer(STATE)
    if (old_peering.text(ID), _is_dialer(old_peering)) != (row.text(ID), _is_dialer(row)):
        raise RPCError("a peering's ID and dialing side cannot be changed")
    if old_state == DELETING or old_state == new_state == TERMINATED:
        raise RPCError("the peering was deleted or terminated")
    if _knows_remote(old_peering) and not _knows_remote(row):
        row = row.replace({REMOTE: old_peering.message(REMOTE)})
    return row.replace(
        {STATE: new_state or old_state, STREAM_STATUS: None, CREATE_INDEX: old_peering.integer(CREATE_INDEX)}
    )


def delete(txn: Txn, request: RawMessage) -> None:
    """Delete the peering named in field 1. It must be terminated or marked for deletion."""
    name = fold(request.only(1, 2).text(1))
    if (row := PEERINGS.get(txn, name)) and not _has_ended(row):
        raise RPCError("the peering is still active")
    PEERINGS.delete(txn, name)


def terminate(txn: Txn, request: RawMessage) -> None:
    """Mark a peering as terminated by the other side. Its secrets are kept."""
    if row := PEERINGS.find(txn, _id_key(request.only(ID))):
        PEERINGS.put(txn, row.replace({STATE: TERMINATED, MODIFY_INDEX: txn.index}))


def write_bundle(txn: Txn, request: RawMessage) -> None:
    """Store the trust bundle in field 1, and copy its roots to the peering."""
    bundle = request.only(1).message(1)
    peering = PEERINGS.get(txn, _name_key(bundle))
    old_bundle = BUNDLES.get(txn, _name_key(bundle))
    if peering is None or peering.integer(STATE) == DELETING:
        raise RPCError("the trust bundle's peering is unknown or being deleted")
    roots = [pem and pem.removesuffix("\n") + "\n" for pem in bundle.texts(ROOT_PEMS)]
    PEERINGS.put(txn, peering.replace({CA_PEMS: roots, MODIFY_INDEX: txn.index}))
    create_index = old_bundle.integer(BUNDLE_CREATE_INDEX) if old_bundle else txn.index
    BUNDLES.put(txn, bundle.replace({BUNDLE_CREATE_INDEX: create_index, BUNDLE_MODIFY_INDEX: txn.index}))


def delete_bundle(txn: Txn, request: RawMessage) -> None:
    """Delete the trust bundle of the peer named in field 1."""
    BUNDLES.delete(txn, fold(request.only(1, 2).text(1)))


def write_secrets(txn: Txn, request: RawMessage) -> None:
    """Apply one handshake step: GENERATE, EXCHANGE or PROMOTE on the acceptor, or ESTABLISH on the dialer."""
    steps = request.only(ID, GENERATE, EXCHANGE, PROMOTE, ESTABLISH).numbers - {ID}
    if not steps:
        return
    step = max(steps)
    step_secrets = request.only(ID, step).message(step).only(1, 2)
    secret = step_secrets.text(2 if step == EXCHANGE else 1)
    peering = PEERINGS.find(txn, _id_key(request))
    if not secret or peering is None or _is_dialer(peering) != (step == ESTABLISH):
        raise RPCError("the secret is empty, the peering is unknown, or this handshake step belongs to the peer")
    if step in (GENERATE, EXCHANGE) and SECRETS.find(txn, _parse_uuid(secret)):
        raise RPCError("the peering secret is already in use")
    row = (SECRETS.get(txn, _id_key(request)) or EMPTY_MESSAGE).replace({ID: request.text(ID)})
    establishment_secret, active_secret, pending = secrets_of(row)
    if step == GENERATE:
        row = row.replace({ESTABLISHMENT: EMPTY_MESSAGE.replace({1: secret})})
    elif step == EXCHANGE and establishment_secret and establishment_secret == step_secrets.text(1):
        row = row.replace({ESTABLISHMENT: None, STREAM: EMPTY_MESSAGE.replace({1: active_secret, 2: secret})})
    elif step == PROMOTE and secret == pending:
        row = row.replace({STREAM: EMPTY_MESSAGE.replace({1: secret})})
    elif step == ESTABLISH:
        row = row.replace({ESTABLISHMENT: None, STREAM: EMPTY_MESSAGE.replace({1: secret})})
    else:
        raise RPCError("the peering secret does not match the stored secret")
    SECRETS.put(txn, row)

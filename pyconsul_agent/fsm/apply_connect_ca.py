"""Applies the Connect CA commands in the raft log."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.unknown import decode_noting_losses
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.connect_ca import CAConfiguration, CAConsulProviderState, CARequest


def apply(txn: Txn, body: bytes) -> Any:
    """Apply one CA command, and return a bool, a serial number or None. Raises RPCError."""
    request = decode_noting_losses(txn, CARequest, body)
    txn.op = request.op
    config = request.config or CAConfiguration()
    state = request.provider_state or CAConsulProviderState()
    match request.op:
        case "set-config":
            is_cas = config.modify_index != 0
            was_applied = connect_ca.set_config(txn, config, compare=is_cas)
            return was_applied if is_cas else None
        case "set-roots":
            return connect_ca.set_roots(txn, request.index, request.roots or ())
        case "set-roots-config":
            return _apply_roots_and_config(txn, request, config)
        case "set-provider-state":
            return connect_ca.set_provider_state(txn, state)
        case "delete-provider-state":
            return connect_ca.delete_provider_state(txn, state.id)
        case "increment-provider-serial":
            return connect_ca.next_serial(txn)
    raise RPCError(f"Invalid CA operation '{request.op}'")


def _apply_roots_and_config(txn: Txn, request: CARequest, config: CAConfiguration) -> bool | RPCError:
    if not connect_ca.set_roots(txn, request.index, request.roots or ()):
        return False
    try:
        return connect_ca.set_config(txn, config, compare=True)
    except RPCError as error:
        return error  # returned instead of raised, so that the roots are kept, as in Consul

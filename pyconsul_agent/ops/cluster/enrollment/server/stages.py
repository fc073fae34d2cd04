"""The stages of a key or CA rotation, as transitions of the cluster's trust record.

The generation number is not changed here. It is incremented when the record is published.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.grants import SECRET_BYTES
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import CLIENT, CONSUL, DROP, HTTPS, SERVER, SHUT, SPREAD, SWITCH, Machine, Trust

RandomBytes = Callable[[int], bytes]

LEFTOVER_KEYS_MAX = 16
"""The maximum number of keys or CAs left over from rotations that were superseded before they finished."""
REMOVED_KEYS_MAX = 1024
"""The maximum number of removed keys to remember. Beyond it, the leader drops the older half."""
LASTING_KEYS_MAX = 256
AUTHORITY_LEFT_S_MIN = 2 * certificates.YEAR_S


def rotation_due_at(trust: Trust) -> int:
    """Return the time at which the leader will rotate the CA automatically."""
    return certificates.expiry_time(trust.authorities[0].certificate) - AUTHORITY_LEFT_S_MIN


def secrets_digest(trust: Trust, role: str) -> str:
    """Return a digest of the secrets in credentials of this role.

    It changes with the first stage of any rotation or removal that will invalidate one of them.
    """
    if trust.stage == SHUT and (role == CONSUL or trust.removal == SERVER):
        return ""
    secrets = (*map(certificates.ca_fingerprint, trust.authorities), *(trust.gossip_keys if role == CONSUL else ()))
    return hashlib.sha256(" ".join(secrets).encode()).hexdigest()


def gossip_key_digest(trust: Trust) -> str:
    """Return a digest of the newest gossip key."""
    return hashlib.sha256(trust.gossip_keys[-1].encode()).hexdigest()


def with_retired_key(trust: Trust, machine: Machine) -> Trust:
    """Return a copy of the trust record that rejects the machine's key. No secrets are replaced."""
    lasting_keys = trust.lasting if machine.role == CLIENT else (*trust.lasting, machine.fingerprint)
    return replace(
        trust,
        servers=tuple(server for server in trust.servers if server != machine.fingerprint),
        removed=(*trust.removed, machine.fingerprint),
        lasting=lasting_keys[-LASTING_KEYS_MAX:],
    )


def prune_removal_records(trust: Trust) -> Trust:
    """Drop the older records of removed client keys.

    This sets `horizon`, after which servers accept only clients that are currently enrolled.
    """
    retained_keys = {*trust.lasting, *trust.removed[-REMOVED_KEYS_MAX // 2 :]}
    return replace(
        trust,
        removed=tuple(fingerprint for fingerprint in trust.removed if fingerprint in retained_keys),
        horizon=trust.generation + 1,
    )


def begin_removal(trust: Trust, machine: Machine) -> Trust:
    """Return the first stage of a removal, which only rejects the machine's key.

    It has no new secret. A server that has not adopted this stage yet still accepts the removed machine, so new secrets
    wait for the next stage.
    """
    _refuse_if_too_many_keys(trust)
    is_server_removal = SERVER in (machine.role, trust.removal)
    if machine.role == HTTPS and not is_server_removal:  # an HTTPS user holds no cluster secrets
        return with_retired_key(trust, machine)
    return replace(
        with_retired_key(trust, machine),
        leaving=(*trust.leaving, machine.name),
        stage=SHUT,
        removal=SERVER if is_server_removal else CLIENT,
    )


def begin_rotation(
    trust: Trust, now: int, token_bytes: RandomBytes, *, gossip: bool = False, ca: bool = False
) -> Trust:
    """Return the trust record for the stage that distributes a new gossip key or CA.

    If this supersedes an unfinished rotation, that rotation's secrets are replaced again.
    """
    if gossip or len(trust.gossip_keys) > 1:
        trust = replace(trust, gossip_keys=(*trust.gossip_keys, token_bytes(SECRET_BYTES).hex()))
    if ca or len(trust.authorities) > 1:
        authority = certificates.make_authority(certificates.valid_from(trust.authorities[0].certificate), now)
        succession = (*trust.succession, certificates.cross_sign_successor(authority, trust.authorities[0]))
        trust = replace(
            trust, authorities=(*trust.authorities, authority), succession=succession[-certificates.CA_SUCCESSION_MAX :]
        )
    return replace(trust, stage=SPREAD)


def next_stage(trust: Trust, now: int, token_bytes: RandomBytes) -> Trust:
    """Return the trust record of the next stage. After the last stage, its `stage` is empty."""
    of_server = trust.removal == SERVER
    if trust.stage == SHUT:
        seeds = (*trust.seeds, token_bytes(SECRET_BYTES).hex()) if of_server else trust.seeds
        return begin_rotation(replace(trust, seeds=seeds), now, token_bytes, gossip=True, ca=of_server)
    if trust.stage == SPREAD:
        return replace(
            trust,
            gossip_keys=_newest_first(trust.gossip_keys),
            authorities=_newest_first(trust.authorities),
            stage=SWITCH,
        )
    if trust.stage == SWITCH:
        return replace(
            trust,
            gossip_keys=trust.gossip_keys[:1],
            authorities=trust.authorities[:1],
            seeds=trust.seeds[-1:],
            stage=DROP,
        )
    return replace(trust, leaving=(), stage="", removal="")


def _newest_first[T](items: tuple[T, ...]) -> tuple[T, ...]:
    return items[-1], *items[:-1]


def _refuse_if_too_many_keys(trust: Trust) -> None:
    if len(trust.gossip_keys) >= LEFTOVER_KEYS_MAX:
        raise RPCError("too many removals are in progress: try again when they have finished")

"""The rules by which a restored or recovered cluster takes over the machines of the earlier one. No I/O.

See docs/internals/recovery.md#what-protects-a-running-cluster.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Sequence

from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import ServerGreeting
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.raft.quorum import can_elect
from pyconsul_agent.structs.enrollment import RESTORE_GENERATION_GAP, Span, Takeover, Trust

ROUNDING_MS = 1000
"""The allowance for rounding, because servers report their time in whole seconds."""
UNCONFIRMED_WARNING = (
    "The earlier servers are unreachable, but may be running, so this server is not taking over any machine. "
    "If they are lost, run `cluster recover` on this server"
)


def restored_trust(trust: Trust, own_key: str, now: int, *, found_down: bool, recovery: str = "") -> Trust:
    """Return the trust record with which the server whose fingerprint is `own_key` restarts the cluster.

    Its CA is new, so no Raft message passes between it and the earlier servers. Machines verify it through the
    succession.
    """
    newest_fingerprint = certificates.ca_fingerprints(trust.succession[-1:])[0]
    signers = (
        authority for authority in trust.authorities if certificates.ca_fingerprint(authority) == newest_fingerprint
    )
    authority = certificates.make_authority(trust.begins, now)
    succession = (*trust.succession, certificates.cross_sign_successor(authority, next(signers, trust.authorities[0])))
    return replace(
        trust,
        generation=trust.generation + RESTORE_GENERATION_GAP,
        restored=trust.generation + RESTORE_GENERATION_GAP,
        authorities=(authority,),
        succession=succession[-certificates.CA_SUCCESSION_MAX :],
        takeover=Takeover(
            authority=certificates.ca_fingerprint(authority),
            recovery=recovery,
            began=now,
            found_down=found_down,
            earlier_servers=tuple(server for server in trust.servers if server != own_key),
            barred=trust.takeover.barred,
        ),
    )


def trial_trust(trust: Trust, gossip_key: bytes) -> Trust:
    """Modify a trial restore's trust record so that no machine accepts it, even on a release without trial mode."""
    return replace(trust, succession=(trust.authorities[0].certificate,), gossip_keys=(gossip_key.hex(),))


def have_quorum(server_count: int, lacks_log: Iterable[bool]) -> bool:
    """Return whether some of a cluster's servers can elect a leader. `lacks_log` has one item for each of them."""
    flags = list(lacks_log)
    return can_elect(server_count, complete=flags.count(False), incomplete=flags.count(True))


def is_authorized(takeover_terms: Takeover) -> bool:
    """Return whether the new cluster may take over any machines. A restore made by 0.3.0 has no `takeover_terms`."""
    return takeover_terms.found_down or bool(takeover_terms.confirmed) or not takeover_terms.began


class Evidence(Record):
    """What a machine knows about its own cluster. Times are in milliseconds by its own clock."""

    now_ms: int
    spans: Sequence[Span]
    """The periods during which this machine had a leader."""
    has_leader: bool
    is_server: bool
    servers: int
    """The number of enrolled servers."""
    running: Sequence[ServerGreeting]
    """The other servers that responded, and are still in this machine's cluster."""
    gone: int
    """The number of known server addresses that have no running server, or a server from another cluster."""
    unreachable: int
    lacks_log: bool = False
    """Whether this machine is a server whose log is damaged or new."""


class Verdict(enum.Enum):
    """A machine's decision on whether to join a restored cluster."""

    JOIN = enum.auto()
    WAIT = enum.auto()
    OBJECT = enum.auto()
    """Stay in the current cluster, and report that it is still alive."""


def decide_takeover(offer: ServerGreeting, evidence: Evidence) -> Verdict:
    """Decide whether a machine leaves its cluster for the restored one that sent `offer`."""
    takeover_terms = offer.greeting.takeover
    if evidence.has_leader or any(handshake.greeting.has_leader for handshake in evidence.running):
        return Verdict.OBJECT
    if takeover_terms.began and _had_leader(evidence, _to_local_clock(offer, takeover_terms.began), math.inf):
        return Verdict.OBJECT
    incomplete_count = sum(server.greeting.lacks_log for server in evidence.running) + evidence.lacks_log
    complete_count = len(evidence.running) + evidence.is_server - incomplete_count
    has_quorum = can_elect(evidence.servers, complete=complete_count, incomplete=incomplete_count)
    if not offer.greeting.has_leader or not is_authorized(takeover_terms) or has_quorum:
        return Verdict.WAIT
    if takeover_terms.confirmed or not takeover_terms.began:
        return Verdict.JOIN
    may_have_quorum = can_elect(
        evidence.servers, complete=complete_count + evidence.unreachable, incomplete=incomplete_count
    )
    lacks_evidence = 2 * (evidence.gone + incomplete_count) < evidence.servers
    return Verdict.WAIT if may_have_quorum or lacks_evidence else Verdict.JOIN


def is_removal_binding(offer: ServerGreeting, evidence: Evidence) -> bool:
    """Return whether a removal by the new cluster applies even though this machine's cluster has a leader again.

    It applies if this machine's cluster was down from the restore until the removal. In that case, the operator removed
    servers that really were lost, and they have since come back together. A restored cluster must also have followers,
    because otherwise it may only be a drill.
    """
    takeover_terms = offer.greeting.takeover
    if not takeover_terms.confirmed or not (takeover_terms.recovery or offer.greeting.has_followers):
        return False
    started_ms = _to_local_clock(offer, takeover_terms.began)
    if not any(span.last_ms < started_ms for span in evidence.spans):  # without a record, a gap proves nothing
        return False
    return not _had_leader(
        evidence, started_ms, max(started_ms, _to_local_clock(offer, takeover_terms.confirmed) - ROUNDING_MS)
    )


def _to_local_clock(offer: ServerGreeting, time: int) -> int:
    """Convert a timestamp from the offering server's clock to this machine's, to cancel out clock skew."""
    return time * 1000 + offer.ahead_ms + ROUNDING_MS


def _had_leader(evidence: Evidence, first_ms: float, last_ms: float) -> bool:
    """Return whether this machine, or a server that responded, had a leader at any time in this period."""
    witnesses = [(evidence.spans, 0, evidence.has_leader)]
    witnesses += [
        (handshake.greeting.leader_spans, handshake.ahead_ms, handshake.greeting.has_leader)
        for handshake in evidence.running
    ]
    for spans, ahead_ms, has_leader in witnesses:
        for span in spans:
            start, end = span.first_ms + ahead_ms, span.last_ms + ahead_ms
            if end > evidence.now_ms + 2 * ROUNDING_MS:  # written by a clock that has been set back since
                continue
            is_open = has_leader and span is spans[-1]
            if start <= last_ms and (is_open or end >= first_ms):
                return True
    return False

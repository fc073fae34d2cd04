"""The rules by which a machine decides whether to join a restored cluster. Each row changes one fact."""

import pytest

from pyconsul_agent.ops.cluster.enrollment.machine.exchange import ServerGreeting
from pyconsul_agent.ops.cluster.recovery import rules
from pyconsul_agent.ops.cluster.recovery.rules import Evidence, Verdict
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import Greeting, Span, Takeover

RESTORED_S, CONFIRMED_S, NOW_S = 1000, 1100, 1200


def span(first_s, last_s):
    return Span(first_ms=first_s * 1000, last_ms=last_s * 1000)


def server(*, ahead_ms=0, **greeting):
    return ServerGreeting(Greeting(**greeting), "fingerprint", is_vouched=True, ahead_ms=ahead_ms)


def offer(*, has_leader=True, has_followers=True, ahead_ms=0, **terms):
    terms = Takeover(**{"began": RESTORED_S, "found_down": True, **terms})
    return server(has_leader=has_leader, has_followers=has_followers, ahead_ms=ahead_ms, takeover=terms)


def evidence(**changes):
    """Return the view of a client whose three servers are gone, and whose last leader predates the restore."""
    defaults = Evidence(
        now_ms=NOW_S * 1000,
        spans=(span(100, 900),),
        has_leader=False,
        is_server=False,
        servers=3,
        running=(),
        gone=3,
        unreachable=0,
    )
    return replace(defaults, **changes)


CONFIRMED_OFFER = offer(found_down=False, confirmed=CONFIRMED_S)
FROM_0_3_0 = offer(began=0, found_down=False)
VERDICTS = {
    "all servers are gone": (offer(), evidence(), Verdict.JOIN),
    "a majority runs with damaged logs": (
        offer(),
        evidence(running=[server(lacks_log=True)] * 2, gone=1),
        Verdict.JOIN,
    ),
    "this server's log is damaged, and only one other server runs": (
        offer(),
        evidence(is_server=True, lacks_log=True, running=[server()], gone=1),
        Verdict.JOIN,
    ),
    "a damaged server and two unreachable ones may have a quorum": (
        offer(),
        evidence(running=[server(lacks_log=True)], unreachable=2, gone=0),
        Verdict.WAIT,
    ),
    "the machine has a leader": (FROM_0_3_0, evidence(has_leader=True), Verdict.OBJECT),
    "a running server has a leader": (FROM_0_3_0, evidence(running=[server(has_leader=True)]), Verdict.OBJECT),
    "the machine had a leader after the restore": (offer(), evidence(spans=[span(1050, 1060)]), Verdict.OBJECT),
    "a running server had a leader after the restore": (
        offer(),
        evidence(running=[server(leader_spans=(span(1050, 1060),))], gone=2),
        Verdict.OBJECT,
    ),
    "that leader predates the restore by the machine's clock": (
        offer(ahead_ms=100_000),
        evidence(spans=[span(1050, 1060)]),
        Verdict.JOIN,
    ),
    "that leader was recorded by a clock that was set back": (
        offer(),
        evidence(spans=[span(5000, 6000)]),
        Verdict.JOIN,
    ),
    "the restored cluster has no leader": (offer(has_leader=False), evidence(), Verdict.WAIT),
    "the restore is neither proven nor confirmed": (offer(found_down=False), evidence(), Verdict.WAIT),
    "a quorum is running, despite a confirmation": (
        CONFIRMED_OFFER,
        evidence(running=[server()] * 2, gone=1),
        Verdict.WAIT,
    ),
    "this server completes a quorum": (
        CONFIRMED_OFFER,
        evidence(running=[server()], is_server=True, gone=1),
        Verdict.WAIT,
    ),
    "unreachable servers may form a quorum": (offer(), evidence(gone=2, unreachable=2), Verdict.WAIT),
    "too few servers are known to be gone": (offer(), evidence(gone=1), Verdict.WAIT),
    "a confirmation covers unreachable servers": (CONFIRMED_OFFER, evidence(gone=0, unreachable=3), Verdict.JOIN),
    "a restore by 0.3.0 needs no confirmation": (FROM_0_3_0, evidence(gone=0, unreachable=3), Verdict.JOIN),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_verdict_matches_rule_table(case):
    takeover_offer, local_evidence, expected = VERDICTS[case]
    assert rules.decide_takeover(takeover_offer, local_evidence) is expected


RETURNED_EVIDENCE = evidence(has_leader=True, spans=(span(100, 900), span(1150, 1190)))
REMOVALS = {
    "the cluster was down from the restore to the removal": (CONFIRMED_OFFER, RETURNED_EVIDENCE, True),
    "no server was removed": (offer(), RETURNED_EVIDENCE, False),
    "a restore without followers may be a drill": (
        offer(confirmed=CONFIRMED_S, has_followers=False),
        RETURNED_EVIDENCE,
        False,
    ),
    "a recovery needs no followers": (
        offer(confirmed=CONFIRMED_S, has_followers=False, recovery="r"),
        RETURNED_EVIDENCE,
        True,
    ),
    "there is no record from before the restore": (
        CONFIRMED_OFFER,
        replace(RETURNED_EVIDENCE, spans=[span(1150, 1190)]),
        False,
    ),
    "there was a leader before the removal": (
        CONFIRMED_OFFER,
        replace(RETURNED_EVIDENCE, spans=[span(100, 900), span(1020, 1030), span(1150, 1190)]),
        False,
    ),
    "the leader from before the restore still leads": (
        CONFIRMED_OFFER,
        replace(RETURNED_EVIDENCE, spans=[span(100, 900)]),
        False,
    ),
    "the cluster is still down": (CONFIRMED_OFFER, evidence(), True),
}


@pytest.mark.parametrize("case", REMOVALS)
def test_removal_binding_decision_matches_rule_table(case):
    removal_offer, local_evidence, expected = REMOVALS[case]
    assert rules.is_removal_binding(removal_offer, local_evidence) is expected

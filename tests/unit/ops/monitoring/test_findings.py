"""The rules of findings, their history, and the reports that carry them."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pyconsul_agent.ops.monitoring.findings.expected_servers import ExpectedServers
from pyconsul_agent.ops.monitoring.findings.ledger import TEXT_MAX, FindingTracker
from pyconsul_agent.ops.monitoring.kinds import HOLD_S, KINDS, UNKNOWN_KIND, kind_named
from pyconsul_agent.runtime.gossip.reports import REPORT_BYTES_MAX, REPORT_TYPE, Reports
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.observations import (
    EvaluatedServer,
    Lifetime,
    Observations,
    Peer,
    Report,
    ReportedFault,
    ServerObservations,
    TakeoverStatus,
)
from pyconsul_agent.structs.peering import Peering, PeeringState, StreamStatus
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.gossip_crypto import NO_MATCHING_KEY_ERROR

NOW_S = 1_800_000_000


def make_tracker(**observations):
    """A ledger that has seen the same for long enough."""
    ledger = FindingTracker()
    for now in (0.0, HOLD_S):
        ledger.evaluate(Observations(node="a", wall_s=NOW_S + now, **observations), now)
    return ledger


def leader_observations(*servers, **fields):
    return {"is_server": True, "server": ServerObservations(leads=True, judged=servers, **fields)}


def make_peer(name, ahead_s=0.0, *faults, leads=False):
    return Peer(name=name, is_server=True, report=Report(leads=leads, faults=faults), clock_ahead_s=ahead_s)


A, B, C = (EvaluatedServer(name, True) for name in "abc")
LEFT_PEER = Peer(name="d", is_server=True, status=MemberStatus.LEFT)
NO_LEADER = ReportedFault(kind="no-leader", severity="critical", node="b")


@pytest.mark.parametrize(
    ("seen", "found"),
    [
        ({}, ""),
        (leader_observations(A, expected_servers=1), ""),
        ({**leader_observations(A, B, C, expected_servers=3), "peers": (LEFT_PEER,)}, ""),
        ({**leader_observations(A, B, C, expected_servers=5), "peers": (LEFT_PEER,)}, "warning server-missing d"),
        (leader_observations(A, B, EvaluatedServer("c", False)), "warning no-failure-tolerance "),
        (leader_observations(), "unknown not-observed a"),
        (leader_observations(A, lacks_connect_ca=True), "critical connect-ca-missing "),
        (leader_observations(A, lifetimes=(Lifetime("connect-ca", "It", 0, 1, 0),)), "critical connect-ca-expired "),
        ({"peers": (Peer(name="b", can_report=False),)}, "unknown agent-unobserved b"),
        ({"peers": (Peer(name="b", report=Report(omitted=2)),)}, "unknown not-observed b"),
        ({"peers": (make_peer("b"),), "has_leader_report": False}, "unknown not-observed "),
        (leader_observations(A, B, C, failure_tolerance=0), "warning no-failure-tolerance "),
        (leader_observations(A, B, C, enrolled_servers=("A", "b", "c", "d")), "warning server-missing d"),
        ({**leader_observations(A, B, C, enrolled_servers=("a", "b", "c", "d")), "peers": (make_peer("d"),)}, ""),
        (
            leader_observations(A, enrolled_servers=("a", "lost")),
            "warning server-missing lost, warning no-failure-tolerance ",
        ),
        ({**leader_observations(A, B, C, expected_servers=5, replaced_servers={"d"}), "peers": (LEFT_PEER,)}, ""),
        ({"missing_python": "/usr/bin/python3"}, "warning python-missing a"),
        (leader_observations(A, unreadable_rows=("row",)), "warning state-unreadable a"),
        ({"has_synced": False}, "unknown not-observed a"),
        ({"unseen": ("its disk",)}, "unknown not-observed a"),
        ({"name_taken_by": "10.0.0.9:8301"}, "critical name-taken a"),
        ({"join_error": "refused", "leaderless": "alone"}, "critical join-failed a, critical no-leader a"),
        ({"join_error": NO_MATCHING_KEY_ERROR, "leaderless": "alone"}, "critical gossip-key-wrong a"),
        (
            {"is_enrolled": True, "leaderless": "missing is b (x509: certificate signed by unknown authority)"},
            "critical certificate-refused a, critical no-leader a",
        ),
        (
            leader_observations(A, B, EvaluatedServer("c", True, silence="another log"), foreign_servers=("c",)),
            "critical foreign-log c, warning no-failure-tolerance ",
        ),
        ({"disk": (100 << 20, 128 << 20)}, ""),
        ({"disk": (2 << 30, 1 << 40)}, ""),
        ({"leaderless": "cut", "peers": (make_peer("b", 0, NO_LEADER),)}, "critical no-leader "),
        ({"leaderless": "cut", "peers": (make_peer("b", leads=True),)}, "critical no-leader a"),
        ({"leaderless": "cut", "peers": (make_peer("b"),)}, "critical no-leader a"),
        (
            {"is_server": True, "leaderless": "cut", "peers": (Peer(name="b", status=MemberStatus.FAILED),)},
            "critical no-leader a, unknown agent-failed b",
        ),
        (
            {"leaderless": "cut", "peers": (Peer(name="b", is_server=True),)},
            "critical no-leader a, unknown agent-silent b",
        ),
        ({**leader_observations(A), "peers": (make_peer("b", leads=True),)}, ""),  # so short a time is a handover
        ({"peers": (Peer(name="b", report=Report(), lapses=2),)}, ""),
        ({"is_server": True, "peers": (make_peer("b", 60, leads=True),)}, "warning clock-skew a"),
        ({"is_server": True, "peers": (make_peer("b", 60, leads=True), make_peer("c"))}, "warning clock-skew b"),
    ],
)
def test_observations_produce_expected_findings(seen, found):
    assert (
        ", ".join(f"{finding.severity} {finding.kind} {finding.node}" for finding in make_tracker(**seen).findings)
        == found
    )


def test_no_leader_finding_names_reporting_server():
    fault = ReportedFault(kind="no-leader", severity="critical", node="b", summary="This server has no log.")
    (finding,) = make_tracker(leaderless="cut", peers=(make_peer("b", 0, fault),)).findings
    assert (finding.node, finding.summary) == ("", "This server has no log. Reported by b.")


def test_stalled_cluster_omits_failure_tolerance_warning():
    tracker = make_tracker(**leader_observations(A, B, EvaluatedServer("c", True, lag="slow"), commit_stalled_s=9.0))
    (summary,) = (finding.summary for finding in tracker.findings if finding.kind == "no-failure-tolerance")
    assert "already stalled" in summary


@pytest.mark.parametrize(("peers", "is_warned"), [((), True), ((make_peer("b"),), False)])
def test_unknown_gossip_key_finding_hints_at_wiped_founder(peers, is_warned):
    ledger = make_tracker(
        **leader_observations(A), is_enrolled=True, peers=peers, wrong_keys={"10.0.0.2": NO_MATCHING_KEY_ERROR}
    )
    assert ledger.findings[0].summary.endswith("a join token from the original cluster.") == is_warned


def test_lag_finding_appears_only_if_lag_persists_and_keeps_start_time():
    ledger, lagging = FindingTracker(), leader_observations(A, B, EvaluatedServer("c", True, lag="slow"))
    for now, observations, count in (
        (0, lagging, 0),
        (5, leader_observations(A, B, C), 0),
        (10, lagging, 0),
        (15, lagging, 2),
    ):
        ledger.evaluate(Observations(node="a", wall_s=now, **observations), now)
        assert len(ledger.findings) == count
    assert ledger.findings[0].since == "1970-01-01T00:00:10Z"


def test_shared_findings_omit_service_check_and_external_node_names():
    state = ServerObservations(divergence=("check secret",), unattended={"secret": "nobody"})
    ledger = make_tracker(refusals={'service "secret"': "denied"}, server=state)
    assert ["secret" in repr(finding) for finding in ledger.findings] == [True] * 3
    assert ["secret" in repr(finding) for finding in ledger.reported_faults] == [False] * 3


def test_peer_findings_are_sanitized():
    fault = ReportedFault(kind="later", severity="dire", node="b", summary="\x1b[2J\n" + "x" * 900, age_s=1 << 62)
    (finding,) = make_tracker(peers=(make_peer("b", 0, fault),)).findings
    assert (finding.severity, finding.action, len(finding.summary)) == ("unknown", UNKNOWN_KIND.action, TEXT_MAX)
    assert finding.summary.isprintable()


def test_kinds_refer_only_to_declared_kinds():
    assert {name for kind in KINDS.values() for name in (*kind.covers, *kind.explains, *kind.replaces)} <= KINDS.keys()


def test_contested_takeover_replaces_the_advice_to_empty_a_data_directory():
    leaders = ReportedFault(kind="several-leaders", severity="critical", node="b")
    tracker = make_tracker(takeover=TakeoverStatus(rival="b"), peers=(make_peer("b", 0, leaders),))
    assert [finding.kind for finding in tracker.findings] == ["takeover-contested"]


@pytest.mark.parametrize(
    ("history", "count", "missing"),
    [
        ("A", 1, ""),
        ("ABC aBC abC", 3, "ab"),
        ("abC", 3, "ab"),
        ("ABCDE ABCde", 5, "de"),
        ("ABC aBC aBCD", 3, ""),
        ("ABC ABCD aBCD aBCDE abCDE", 3, ""),
        ("ABC aBC aBCD abCD", 3, "b"),
        ("ABC abC C", 1, ""),
    ],
)
def test_server_that_left_is_expected_until_replaced_or_pruned(history, count, missing):
    """Each word is one view of gossip. Capitals are alive, and the others have left."""
    expected = ExpectedServers()
    for view in history.split():
        expected.observe(
            {name.lower(): MemberStatus.ALIVE if name.isupper() else MemberStatus.LEFT for name in view}, 0
        )
    assert expected.count == count
    assert set(filter(str.islower, view)) - expected.replaced == set(missing)


def test_servers_that_overlap_during_a_move_from_consul_are_not_all_expected():
    expected = ExpectedServers()
    for view in ("ABCDE", "abCDE", "abCDEF", "abcDEF"):
        statuses = {name.lower(): MemberStatus.ALIVE if name.isupper() else MemberStatus.LEFT for name in view}
        expected.observe(statuses, 0, consul_names="abc")
        assert expected.count == 3


def exchange():
    """Reports of `a`, which knows the member `b`, and what it sends."""
    packets, members = [], {"b": Member(name="b", address="10.0.0.2", port=8301)}
    clock = SimpleNamespace(monotonic=lambda: 100.0, wall_ns=lambda: NOW_S * 10**9)
    return Reports("a", clock, Mock(), member=members.get, send=lambda to, data: packets.append((to, data))), packets


def test_response_fits_packet_and_counts_omitted_findings():
    reports, packets = exchange()
    reports.publish([ReportedFault(kind="k", summary="x" * 300)] * 10, is_leader=False)
    reports.receive(REPORT_TYPE + msgpack.encode(Report(sender="b", stamp=7.5)))
    ((address, data),) = packets
    answer = msgpack.decode(Report, data[1:])
    assert (address, answer.stamp, len(answer.faults) + answer.omitted) == (("10.0.0.2", 8301), 7.5, 10)
    assert len(data) <= REPORT_BYTES_MAX


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        msgpack.pack({"From": 1}),
        msgpack.encode(Report(sender="stranger")),
        msgpack.encode(Report(sender="b", stamp=100.0, is_answer=True)),
        msgpack.encode(Report(sender="b", faults=(ReportedFault(summary="x" * 2000),))),
    ],
    ids=["empty", "no msgpack", "wrong type", "no member", "not asked", "too long"],
)
def test_invalid_report_is_ignored(body):
    reports, packets = exchange()
    reports.publish([], is_leader=False)
    reports.receive(REPORT_TYPE + body)
    assert (packets, reports.received) == ([], {})


@pytest.mark.parametrize("state", [PeeringState.ACTIVE, PeeringState.FAILING])
def test_shared_peering_findings_omit_service_names(state):
    peering = Peering(name="west", state=state, stream_status=StreamStatus(cause='cannot store "payroll"'))
    ledger = make_tracker(
        **leader_observations(A, peerings=(peering,), unknown_peers={"north": "The export of payroll"})
    )
    assert [finding.kind for finding in ledger.findings if "payroll" in finding.summary] == [
        "peering-failing",
        "peer-unknown",
    ]
    assert [finding.kind for finding in ledger.reported_faults if "payroll" not in finding.summary] == [
        "peering-failing",
        "peer-unknown",
    ]


@pytest.mark.parametrize(
    ("seen", "reachable_peers", "kinds"),
    [
        ({}, (), ["no-leader", "server-silent"]),
        ({"join_error": "refused"}, (), ["join-failed", "no-leader", "server-silent"]),
        ({}, (Peer(name="client", report=Report()),), ["server-silent", "no-leader"]),
    ],
)
def test_isolated_server_lists_its_own_fault_before_silent_servers(seen, reachable_peers, kinds):
    peers = (Peer(name="b", is_server=True, status=MemberStatus.FAILED), *reachable_peers)
    tracker = make_tracker(is_server=True, leaderless="no quorum", peers=peers, **seen)
    assert [finding.kind for finding in tracker.findings] == kinds


def test_findings_that_withhold_details_say_where_to_see_them():
    assert [name for name, kind in KINDS.items() if kind.public and "Run `" not in kind.public] == []


def test_divergence_warns_that_a_restart_can_discard_it():
    (finding,) = make_tracker(server=ServerObservations(divergence=("a server may differ",))).findings
    assert "before you restart" in finding.action


def test_advice_for_a_refused_registration_is_to_add_a_token_and_not_to_widen_the_anonymous_one():
    action = kind_named("registration-refused").action
    assert action.startswith("If the definition has no token, add a token of its own, with `token_file`")
    assert "Do not widen the anonymous token" in action

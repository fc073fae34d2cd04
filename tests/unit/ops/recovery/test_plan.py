"""The plan of `cluster recover` for a cluster of the voters a, b and c."""

import io

import pytest

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.cluster_recover import _show_absent, _show_plan, _show_servers
from pyconsul_agent.ops.cluster.recovery.plan import make_plan
from pyconsul_agent.ops.cluster.recovery.states import ClusterState
from pyconsul_agent.structs.enrollment import MachineProgress
from pyconsul_agent.structs.raft import Server
from pyconsul_agent.structs.recovery import DataCopy, ServerReport

VOTERS = tuple(Server(id=name, address=name) for name in "abc")
ABSENT = (MachineProgress(name="C1", is_current=False),)


def intact(name, index, *, term=2, backup=0, **overrides):
    return ServerReport(
        name=name,
        id=name,
        address=name,
        log=DataCopy(term=term, index=index, written_s=index, voters=VOTERS if index else ()),
        backup=DataCopy(is_backup=True, term=term, index=backup, written_s=backup, voters=VOTERS if backup else ()),
        **{"reached": index, **overrides},
    )


def damaged_report(name, index, **overrides):
    return intact(name, index, is_complete=False, reached=100, **overrides)


def wiped(name, **overrides):
    return intact(name, 0, is_complete=False, **overrides)


def printed(show, reports, missing=()):
    out = io.StringIO()
    show(Context(out, out, io.BytesIO(), {}, object), make_plan(reports, dict.fromkeys(missing, "refused")))
    return out.getvalue()


def leader(name, **fields):
    return ServerReport(name=name, has_leader=True, **fields)


RECOVERABLE = {
    "one server is left": ([intact("b", 100)], ("b", 100, False, 0)),
    "two logs are damaged": (
        [damaged_report("a", 90), intact("b", 100), damaged_report("c", 80)],
        ("b", 100, False, 0),
    ),
    "a damaged log is ahead of the intact one": ([damaged_report("a", 90), intact("b", 70)], ("a", 90, False, 10)),
    "a later term beats a longer log": (
        [damaged_report("a", 90), damaged_report("b", 80, term=3)],
        ("b", 80, False, 20),
    ),
    "a backup is ahead of all logs": (
        [damaged_report("a", 0, backup=60), damaged_report("b", 50)],
        ("a", 60, True, 40),
    ),
    "a log is as good as a backup": (
        [damaged_report("a", 60), damaged_report("b", 0, backup=60)],
        ("a", 60, False, 40),
    ),
    "an earlier recovery gave up the longer log": ([intact("a", 50, restored=7), intact("b", 90)], ("a", 50, False, 0)),
}


@pytest.mark.parametrize("case", RECOVERABLE)
def test_plan_selects_best_data_source(case):
    reports, expected = RECOVERABLE[case]
    plan = make_plan(reports, {})
    assert plan.state is ClusterState.RECOVERABLE
    assert (plan.server.name, plan.source.index, plan.source.is_backup, plan.lost_entries) == expected


@pytest.mark.parametrize(
    ("reports", "is_listed"),
    [
        ([damaged_report("a", 90), intact("b", 100), damaged_report("c", 80)], False),
        ([damaged_report("a", 90), intact("b", 100)], True),
        ([damaged_report("a", 90), intact("b", 100), intact("c", 0, is_complete=False)], True),
        ([damaged_report("a", 90), damaged_report("b", 70), damaged_report("c", 80)], True),
    ],
    ids=["all voters report", "a voter is missing", "a voter has no log", "later entries are lost"],
)
def test_plan_lists_a_former_server_only_if_it_may_have_later_writes(reports, is_listed):
    assert ("old" in make_plan(reports, {"old": "no route to host"}).missing) is is_listed


@pytest.mark.parametrize(
    ("reports", "state"),
    [
        ([damaged_report("a", 90), leader("b")], ClusterState.HAS_LEADER),
        ([leader("a", restored=7)], ClusterState.HAS_LEADER),
        ([leader("a", restored=7, is_confirmed=True), intact("b", 9)], ClusterState.HAS_LEADER),
        ([leader("a", restored=7, is_authorized=False), leader("b")], ClusterState.HAS_LEADER),
        ([leader("a", restored=7, is_authorized=False)], ClusterState.UNCONFIRMED),
        ([leader("a", restored=7), intact("b", 9)], ClusterState.UNCONFIRMED),
        ([leader("a", restored=7, machines=ABSENT, awaited=("c1",))], ClusterState.UNCONFIRMED),
        ([leader("a", restored=7, machines=ABSENT, awaited=("c1",), is_confirmed=True)], ClusterState.HAS_LEADER),
        ([leader("a", restored=7, machines=ABSENT, awaited=("retired",))], ClusterState.HAS_LEADER),
        ([intact("a", 90), intact("b", 80, is_stopped=True)], ClusterState.CAN_ELECT),
        ([damaged_report("a", 0), damaged_report("b", 0)], ClusterState.NO_DATA),
        ([], ClusterState.NO_DATA),
    ],
)
def test_plan_classifies_non_recoverable_cluster_states(reports, state):
    assert make_plan(reports, {}).state is state


@pytest.mark.parametrize(
    ("reports", "missing", "may_lose_writes"),
    [
        ([damaged_report("a", 90), intact("b", 100), damaged_report("c", 80)], {}, False),
        ([damaged_report("a", 90), damaged_report("b", 70), damaged_report("c", 80)], {}, True),
        ([intact("b", 100)], {"a": "no response", "c": "no response"}, True),
        ([leader("a", restored=7), intact("b", 100)], {}, True),
    ],
)
def test_plan_warns_of_undone_removals_and_enrollments_if_writes_may_be_lost(reports, missing, may_lose_writes):
    out = io.StringIO()
    context, plan = Context(out, out, io.BytesIO(), {}, object), make_plan(reports, missing)
    _show_plan(context, plan)
    _show_absent(context, plan, ())
    assert ("are not counted" in out.getvalue()) == may_lose_writes
    assert ("among the lost writes is undone" in out.getvalue()) == may_lose_writes


UNKNOWN_LOSS = {
    "all logs were deleted": [wiped(name, backup=60) for name in "abc"],
    "all logs end before the backup": [intact(name, 50, is_complete=name == "a", backup=60) for name in "abc"],
    "damaged logs have no high-water mark": [intact(name, 60, is_complete=False) for name in "abc"],
    "a majority of the logs was deleted": [intact("a", 60), wiped("b"), wiped("c")],
    "a majority was not reached": [intact("a", 60)],
}


@pytest.mark.parametrize("case", UNKNOWN_LOSS)
def test_plan_reports_unknown_loss_without_evidence_of_where_the_log_ended(case):
    text = printed(_show_plan, UNKNOWN_LOSS[case])
    assert "Lost: all writes after index 60 (1970-01-01 00:01:00 UTC). Their number is unknown.\n" in text
    assert "among the lost writes is undone" in text
    assert "may have later writes" in printed(_show_plan, UNKNOWN_LOSS[case], ["old"])


@pytest.mark.parametrize(("index", "loss"), [(100, "no write"), (95, "all later writes, at least 5 log entries")])
def test_plan_reports_the_loss_that_the_logs_show(index, loss):
    reports = [damaged_report("a", 90), intact("b", index), damaged_report("c", 80)]
    assert f"Lost: {loss}" in printed(_show_plan, reports)


def test_plan_that_uses_a_backup_says_that_before_restore_backups_were_not_compared():
    assert "-before-restore" in printed(_show_plan, [wiped("a", backup=60)])
    assert "-before-restore" not in printed(_show_plan, [intact("a", 70, backup=60)])


RETIRED = "It may be a server that you have retired"
RETIRED_SINCE = f"It was a voter at index 60 (1970-01-01 00:01:00 UTC). {RETIRED} since then."


@pytest.mark.parametrize(
    ("report", "address", "hint"),
    [
        (intact("b", 60), "old", f"No readable log has that address as a voter. {RETIRED}."),
        (intact("b", 60, backup=50), "a", RETIRED_SINCE),
        (damaged_report("b", 60), "a", RETIRED_SINCE),
        (wiped("b", backup=60), "a", RETIRED_SINCE),
        (wiped("b", backup=60), "old", f"{RETIRED}."),
    ],
    ids=["not in the log", "in an intact log", "in a damaged log", "in a backup", "no log"],
)
def test_unreachable_server_gets_retired_server_hint_and_keeps_the_warning(report, address, hint):
    assert f"{address} was not reached: refused\n{hint}\n" in printed(_show_servers, [report], [address])
    assert "Continue only if they are permanently lost" in printed(_show_plan, [report], [address])

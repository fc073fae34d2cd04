"""Each checker is silent about a good history and speaks about a spoiled one."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.checkers import (
    agreement,
    blocking,
    linearizable,
    locks,
    monotone_index,
    no_lost_write,
    same_state,
)
from pyconsul_agent.sim.checkers.one_leader import SingleLeaderChecker
from pyconsul_agent.sim.checkers.same_sequence import ApplyOrderChecker
from pyconsul_agent.sim.history import AppliedLog, History, Operation, Violation
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest, SessionRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.wire.msgpack import encode


def entry(index, kind, request, term=2):
    return LogEntry(index=index, term=term, type=int(EntryType.COMMAND), data=bytes([kind]) + encode(request))


def kv(index, op, key, value="", result=None, guard=0, session=""):
    row = DirEntry(key=key.encode(), value=value.encode(), modify_index=guard, session=session)
    return entry(index, CommandType.KVS, KVSRequest(op=op, dir_ent=row)), result


def session(index, op, identity):
    return entry(index, CommandType.SESSION, SessionRequest(op=op, session=Session(id=identity))), None


def truth(*applied):
    log = AppliedLog()
    for log_entry, result in applied:
        log.add(log_entry, result, float(log_entry.index))
    return log


def operation(f, begin, end, **fields):
    fields.setdefault("outcome", "ok")
    return Operation(number=0, worker=0, node="server1", f=f, begin=float(begin), end=float(end), **fields)


def history(*operations):
    return History(list(operations))


# --- one leader, one sequence, one state --------------------------------------------------------------------------


def test_detects_two_leaders_in_one_term():
    checker = SingleLeaderChecker()
    checker.elected("server1", 1)
    checker.elected("server2", 2)
    checker.elected("server2", 2)
    with pytest.raises(Violation, match="server2 and server3 in term 2"):
        checker.elected("server3", 2)


@pytest.mark.parametrize(
    "other",
    [
        kv(5, "set", "a", "2"),
        kv(5, "set", "b", "1"),
        (replace(kv(5, "set", "a", "1")[0], term=3), None),
        (kv(5, "set", "a", "1")[0], True),
    ],
    ids=["value", "key", "term", "result"],
)
def test_detects_conflicting_entries_at_same_index(other):
    checker = ApplyOrderChecker()
    checker.applied("server1", 1, *kv(5, "set", "a", "1"))
    checker.applied("server2", 1, *kv(5, "set", "a", "1"))
    with pytest.raises(Violation, match="differ at index 5"):
        checker.applied("server3", 1, *other)


def test_detects_applied_index_regression():
    checker = ApplyOrderChecker()
    checker.applied("server1", 1, *kv(5, "set", "a", "1"))
    checker.applied("server1", 2, *kv(4, "set", "a", "0"))
    with pytest.raises(Violation, match="goes back"):
        checker.applied("server1", 2, *kv(4, "set", "a", "0"))


def test_detects_state_and_index_divergence():
    same_state.check({"server1": (9, b"x"), "server2": (9, b"x")})
    with pytest.raises(Violation, match="differ at applied index 9"):
        same_state.check({"server1": (9, b"x"), "server2": (9, b"y")})
    with pytest.raises(Violation, match="indexes differ"):
        same_state.check({"server1": (9, b"x"), "server2": (8, b"x")})


def test_detects_membership_disagreement():
    all_alive = {"a": "alive", "b": "alive"}
    assert agreement.disagreements({"a": all_alive, "b": all_alive}) == []
    assert agreement.disagreements({"a": all_alive, "b": {"b": "alive"}}) == ["b sees a as unknown"]
    assert agreement.disagreements({"a": {**all_alive, "b": "leaving"}, "b": all_alive}) == ["a sees b as leaving"]


def test_detects_catalog_agent_mismatch():
    agreement.check_catalog("node", [("web", ("1",))], [("web", ("1",))])
    for catalog in ([], [("web", ("2",))], [("web", ("1",)), ("old", ())]):
        with pytest.raises(Violation, match="I14"):
            agreement.check_catalog("node", [("web", ("1",))], catalog)


# --- writes ------------------------------------------------------------------------------------------------------


def put(value, begin, end, before, after, **fields):
    fields.setdefault("key", "a")
    return operation("put", begin, end, value=value, applied_before=before, applied_after=after, **fields)


def test_acknowledged_write_must_be_logged_once_within_its_interval():
    done = truth(kv(5, "set", "a", "1"), kv(6, "set", "a", "2"))
    no_lost_write.check(history(put("1", 0, 1, 4, 5), put("2", 2, 3, 5, 6)), done)
    with pytest.raises(Violation, match="lost"):
        no_lost_write.check(history(put("3", 0, 1, 4, 6)), done)
    with pytest.raises(Violation, match="outside"):
        no_lost_write.check(history(put("1", 0, 1, 5, 6)), done)
    with pytest.raises(Violation, match="outside"):
        no_lost_write.check(history(put("2", 0, 1, 4, 5)), done)
    with pytest.raises(Violation, match="twice"):
        no_lost_write.check(history(put("1", 0, 1, 4, 6)), truth(kv(5, "set", "a", "1"), kv(6, "set", "a", "1")))


def test_rejected_write_must_not_be_applied():
    refused = operation("cas", 0, 1, key="a", value="1", outcome="fail", applied_before=4, applied_after=5)
    no_lost_write.check(history(refused), truth(kv(5, "cas", "a", "1", result=False)))
    with pytest.raises(Violation, match="refused write was applied"):
        no_lost_write.check(history(refused), truth(kv(5, "cas", "a", "1", result=True)))
    accepted = replace(refused, outcome="ok")
    with pytest.raises(Violation, match="lost"):
        no_lost_write.check(history(accepted), truth(kv(5, "cas", "a", "1", result=False)))


def test_write_with_unknown_outcome_may_or_may_not_apply():
    unknown = put("1", 0, 1, 4, 4, outcome="info")
    no_lost_write.check(history(unknown), truth())
    no_lost_write.check(history(unknown), truth(kv(9, "set", "a", "1")))


def test_each_acknowledged_delete_requires_separate_log_entry():
    delete = operation("delete", 0, 1, key="a", applied_before=4, applied_after=6)
    no_lost_write.check(history(delete, delete), truth(kv(5, "delete", "a"), kv(6, "delete", "a")))
    with pytest.raises(Violation, match="delete lost"):
        no_lost_write.check(history(delete, delete), truth(kv(5, "delete", "a")))


# --- reads -------------------------------------------------------------------------------------------------------

WRITES = (kv(5, "set", "a", "1"), kv(7, "set", "a", "2"), kv(9, "delete", "a"))


def read(value, index, begin, end, after, mode="default", key="a"):
    return operation(
        "get", begin, end, key=key, read=value, index=index, mode=mode, applied_after=after, header=max(index, 1)
    )


def test_accepts_linearizable_reads():
    first = put("1", 0, 1, 4, 5)
    second = put("2", 2, 6, 5, 7)
    linearizable.check(history(first, second, read("1", 5, 3, 4, 6), read("2", 7, 3, 5, 7)), truth(*WRITES))
    linearizable.check(history(read(None, 0, 8, 9, 9)), truth(*WRITES))
    linearizable.check(history(read(None, 0, 0, 1, 3)), truth(*WRITES))


@pytest.mark.parametrize(
    ("spoiled", "why"),
    [
        (read("1", 5, 8, 9, 8), "old value after a newer write was acknowledged"),
        (read("3", 8, 8, 9, 8), "a value never written"),
        (read("2", 8, 8, 9, 8), "an index that no write had"),
        (read("2", 7, 0, 0.5, 6), "a value of the future"),
        (read(None, 0, 8, 9, 8), "absent although it was there"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_detects_corrupted_reads(spoiled, why):
    acknowledged_write = put("2", 2, 6, 5, 7)
    with pytest.raises(Violation, match="not linearizable"):
        linearizable.check(history(put("1", 0, 1, 4, 5), acknowledged_write, spoiled), truth(*WRITES))


def test_detects_non_monotonic_reads():
    newer, older = read("2", 7, 1, 2, 8), read("1", 5, 3, 4, 8)
    linearizable.check(history(newer, replace(older, begin=1.5)), truth(*WRITES))
    with pytest.raises(Violation, match="not linearizable"):
        linearizable.check(history(newer, older), truth(*WRITES))


def test_checker_rejects_stale_read_of_value_never_written():
    linearizable.check(history(put("2", 2, 6, 5, 7), read("1", 5, 8, 9, 8, mode="stale")), truth(*WRITES))
    with pytest.raises(Violation, match="not linearizable"):
        linearizable.check(history(read("3", 5, 8, 9, 8, mode="stale")), truth(*WRITES))


@pytest.mark.parametrize(("guard", "result"), [(5, False), (4, True), (0, True)])
def test_detects_wrong_cas_result(guard, result):
    with pytest.raises(Violation, match="wrong condition"):
        linearizable.check(history(), truth(kv(5, "set", "a", "1"), kv(6, "cas", "a", "2", result, guard=guard)))


def test_detects_index_regression():
    one, two = read("2", 7, 1, 2, 8), read("1", 5, 3, 4, 8)
    monotone_index.check(history(replace(two, begin=0.0), one))
    with pytest.raises(Violation, match="ModifyIndex goes back"):
        monotone_index.check(history(one, two))
    with pytest.raises(Violation, match="X-Consul-Index goes back"):
        monotone_index.check(history(one, read(None, 0, 3, 4, 8)))
    with pytest.raises(Violation, match="below ModifyIndex"):
        monotone_index.check(history(replace(one, header=6)))


# --- locks and sessions ------------------------------------------------------------------------------------------


def lock(index, identity, result=True):
    return kv(index, "lock", "lock/0", f"v{index}", result, session=identity)


def unlock(index, identity, result=True):
    return kv(index, "unlock", "lock/0", f"v{index}", result, session=identity)


def test_accepts_orderly_lock_handover():
    locks.check(history(), truth(lock(5, "s1"), lock(6, "s2", False), unlock(7, "s1"), lock(8, "s2")))
    locks.check(history(), truth(lock(5, "s1"), session(6, "destroy", "s1"), lock(7, "s2")))
    locks.check(history(), truth(lock(5, "s1"), kv(6, "delete", "lock/0"), lock(7, "s2")))


def test_detects_two_lock_holders():
    with pytest.raises(Violation, match="two holders"):
        locks.check(history(), truth(lock(5, "s1"), lock(6, "s2")))
    with pytest.raises(Violation, match="released by another"):
        locks.check(history(), truth(lock(5, "s1"), unlock(6, "s2")))


def test_detects_early_session_expiry():
    creation = operation("session", 0, 1, session="s1")
    renewal = operation("renew", 5, 6, session="s1")
    done = truth(session(12, "destroy", "s1"))  # at virtual second 12
    locks.check_sessions(history(creation), done, ttl_s=10)
    locks.check_sessions(history(creation, renewal, operation("destroy", 11, 12, session="s1")), done, ttl_s=10)
    with pytest.raises(Violation, match="ended early"):
        locks.check_sessions(history(creation, renewal), done, ttl_s=10)


# --- blocking queries ---------------------------------------------------------------------------------------------


def watch_history(begin, end, header):
    return history(operation("get", begin, end, key="a", guard=5, header=header, detail="wait 2"))


def test_accepts_wait_ending_on_change_or_timeout():
    blocking.check(watch_history(1, 1.5, header=6))
    blocking.check(watch_history(1, 3.1, header=5))


def test_detects_spurious_wakeup_except_after_snapshot():
    with pytest.raises(Violation, match="I13 blocking query woken without a change"):
        blocking.check(watch_history(1, 1.5, header=5), [0.9, 1.6])
    blocking.check(watch_history(1, 1.5, header=5), [1.2])


def test_detects_overdue_blocking_query():
    with pytest.raises(Violation, match="I13 blocking query returned later than its deadline"):
        blocking.check(watch_history(1, 40, header=5))

"""Rules of the state store that the recorded log does not reach."""

import random
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm import apply as commands
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.state import catalog, kv, registration, session
from pyconsul_agent.state.keys import uuid_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchRegistry, WatchSet
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import KVSRequest, RegisterRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire.msgpack import encode

ID = "11111111-2222-3333-4444-%012d"


class Bench:
    def __init__(self):
        self.store, self.index = Store(), 0

    def write(self, function, *arguments, now=0.0, **options):
        self.index += 1
        with self.store.begin(self.index, now) as txn:
            return function(txn, *arguments, **options)

    def register(self, node, id="", *, service=None, check=None, address="10.0.0.1"):
        request = RegisterRequest(node=node, id=id, address=address, service=service, check=check)
        self.write(registration.register, request)

    def healthy(self, node, id=""):
        self.register(node, id, check=HealthCheck(node=node, check_id="serfHealth", status="passing"))


def web(id="web"):
    return NodeService(id=id, service="web")


def test_healthy_node_name_conflict_error_matches_consul():
    bench = Bench()
    bench.healthy("a", ID % 1)
    with pytest.raises(RPCError) as exc_info:
        bench.register("A", ID % 2)
    assert str(exc_info.value) == (
        f'failed inserting node: Error while renaming Node ID: "{ID % 2}": Node name A is reserved by node {ID % 1} '
        "with name a (10.0.0.1)"
    )


def test_rename_keeps_create_index_and_drops_old_services():
    bench = Bench()
    bench.register("old", ID % 1, service=web())
    bench.register("new", ID % 1)
    assert [row.node for row in bench.store.tables.nodes.scan()] == ["new"]
    assert bench.store.tables.nodes.scan()[0].create_index == 1
    assert len(bench.store.tables.services) == 0


def test_node_case_change_propagates_to_services_and_checks():
    bench = Bench()
    bench.register("Foo", service=web(), check=HealthCheck(node="Foo", check_id="c", service_id="web"))
    bench.register("FOO")
    assert {row.node for row in bench.store.tables.services.scan()} == {"FOO"}
    assert {row.node for row in bench.store.tables.checks.scan()} == {"FOO"}
    bench.write(registration.deregister, "foo", "", "")
    assert len(bench.store.tables.nodes) == 0


def test_rejected_command_changes_nothing_and_wakes_no_watcher():
    bench, woken, watch = Bench(), [], WatchSet()
    bench.register("a", service=web())
    watch.table("nodes")
    watch.table("services")
    bench.store.watchers.register(watch, lambda: woken.append(1))
    before = bench.store.snapshot()
    invalid_request = RegisterRequest(
        node="b", address="10.0.0.2", check=HealthCheck(node="b", check_id="c", service_id="none")
    )
    with pytest.raises(RPCError, match='failed inserting check: Missing service registration on node "b"'):
        bench.write(registration.register, invalid_request)
    assert bench.store.snapshot() == before
    assert woken == []


def test_transaction_writes_an_index_once_and_again_after_an_undo():
    store = Store()
    with store.begin(5) as txn:
        kv.put(txn, DirEntry(key=b"undone"))
        txn.undo()
        for key in (b"a", b"b", b"c"):
            kv.put(txn, DirEntry(key=key))
        assert [key for _, key, _ in txn.replaced()] == [b"a", b"kvs", b"b", b"c"]
    assert store.index("kvs") == 5


def test_setting_an_index_wakes_its_watchers_and_keeps_the_last_value():
    store, woken = Store(), []
    with store.begin(5) as txn:
        txn.set_index("name", 9)
        txn.set_index("name")
    store.watchers.register(WatchSet(rows={("index", b"name")}), lambda: woken.append(1))
    with store.begin(6) as txn:
        txn.set_index("name", 5)  # the value that it has
    assert (store.index("name"), woken) == (5, [1])


def test_removing_last_instance_sets_extinction_index():
    bench = Bench()
    bench.register("a", service=web())
    bench.write(registration.deregister, "a", "web", "")
    assert bench.store.index("service.web") == 0
    assert run_steps(catalog.instances(bench.store, WatchSet(), "web")) == (2, [])


def held_lock(behavior):
    bench = Bench()
    bench.healthy("a")
    row = Session(id=ID % 7, node="a", node_checks=("serfHealth",), lock_delay=duration(90.0), behavior=behavior)
    bench.write(session.create, row)
    bench.write(kv.lock, DirEntry(key=b"k", value=b"v", session=ID % 7))
    return bench


def test_critical_check_destroys_session_and_starts_lock_delay():
    bench = held_lock("release")
    check = HealthCheck(node="a", check_id="serfHealth", status="critical")
    bench.write(registration.put_check, check, now=100.0)
    row = bench.store.tables.kvs.get(b"k")
    assert (row.session, row.lock_index, row.modify_index) == ("", 1, 4)
    assert len(bench.store.tables.sessions) == 0
    assert bench.store.lock_delays.remaining_s(b"k", 130.0) == 30.0
    assert bench.store.lock_delays.remaining_s(b"k", 160.0) == 0.0


def test_lock_delays_are_swept_in_batches():
    delays, sweeps = Store().lock_delays, 0
    for number in range(5000):
        before = delays._expires_at
        delays.note(b"%d" % number, 15.0, 0.0)
        sweeps += delays._expires_at is not before
    assert (len(delays), sweeps) == (5000, 3)
    for number in range(5000):
        delays.note(b"later%d" % number, 35.0, 20.0)
    assert len(delays) == 5000


def test_delete_behavior_removes_session_keys():
    bench = held_lock("delete")
    bench.write(session.destroy, ID % 7)
    assert bench.store.tables.kvs.get(b"k") is None
    assert bench.store.index("tombstones") == bench.index


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("bad", "UUID must be 36 characters"),
        ("-" * 5 + "0" * 31, 'UUID should have maximum of 4 "-"; got 5'),
        ("z" * 36, "Invalid UUID: encoding/hex: invalid byte: U+007A 'z'"),
    ],
)
def test_malformed_id_is_no_uuid_and_names_no_session(text, words):
    with pytest.raises(ValueError, match=f"^{re.escape(words)}$"):
        uuid_key(text)
    assert kv.find_session(Store(), text) is None


def test_t_unknown_entry_is_skipped_if_marked_ignorable():
    """A command of the future stops the server, one that may be skipped does not."""
    machine = StateMachine(Store(), lambda: 0.0)
    assert machine.apply(LogEntry(index=1, type=0, data=b"\xff\x80")) is None
    with pytest.raises(commands.UnknownCommand):
        machine.apply(LogEntry(index=2, type=0, data=b"\x7f\x80"))


def test_every_command_type_is_classified():
    records = {CommandType.CONNECT_CA_CONFIG, CommandType.INDEX, CommandType.CHUNKING}
    assert not commands.HANDLERS.keys() & commands.UNIMPLEMENTED_COMMANDS
    assert commands.HANDLERS.keys() | commands.UNIMPLEMENTED_COMMANDS == set(CommandType) - records


@pytest.mark.parametrize("defect", [KeyError("x"), TypeError("x"), ZeroDivisionError()], ids=repr)
def test_t_apply_error_is_not_fatal(monkeypatch, defect):
    """A command whose handler has a defect is refused whole, with a text, and the next one is applied."""

    def handler(request, txn, body):
        kv.put(txn, DirEntry(key=b"half"))
        raise defect

    warnings = []
    machine = StateMachine(Store(), lambda: 0.0, warn=warnings.append)
    entry = DirEntry(key=b"k", flags=1)  # without flags it would need no handler
    valid_command = bytes([CommandType.KVS]) + encode(KVSRequest(op="set", dir_ent=entry))
    with monkeypatch.context() as patch:
        patch.setattr(commands, "apply_decoded_kvs", handler)
        result = machine.apply(LogEntry(index=1, type=0, data=valid_command))
    assert isinstance(result, RPCError) and type(defect).__name__ in str(result)
    assert warnings == [f"entry 1, type 2: {result}"], "a follower's operator reads it too"
    assert not list(machine.store.tables.kvs.keys())
    assert machine.apply(LogEntry(index=2, type=0, data=valid_command)) is None
    assert machine.store.tables.kvs.get(b"k").modify_index == 2


def test_memory_error_is_not_treated_as_rejection(monkeypatch):
    def handler(request, txn, body):
        raise MemoryError

    monkeypatch.setattr(commands, "apply_decoded_kvs", handler)
    with pytest.raises(MemoryError):
        StateMachine(Store(), lambda: 0.0).apply(LogEntry(index=1, type=0, data=b"\x02\x80"))


def test_reset_fsm_equals_new_one():
    """Two servers whose restore was taken back must agree from there on (invariant I4)."""
    valid_command = bytes([CommandType.KVS]) + encode(KVSRequest(op="set", dir_ent=DirEntry(key=b"k")))
    reset_machine, new_machine = StateMachine(Store(), lambda: 0.0), StateMachine(Store(), lambda: 0.0)
    reset_machine.apply(LogEntry(index=1, type=0, data=valid_command))
    reset_machine.blank()()
    for machine in (reset_machine, new_machine):
        machine.apply(LogEntry(index=2, type=0, data=valid_command))
    assert reset_machine.state_digest() == new_machine.state_digest()


@pytest.mark.gate
@settings(max_examples=150, deadline=None)
@given(kind=st.sampled_from(sorted(commands.HANDLERS)), body=st.binary(max_size=40))
def test_arbitrary_command_bytes_leave_no_open_transaction(kind, body):
    machine = StateMachine(Store(), lambda: 0.0)
    machine.apply(LogEntry(index=1, type=0, data=bytes([kind]) + body))
    valid_request = KVSRequest(op="set", dir_ent=DirEntry(key=b"k"))
    assert machine.apply(LogEntry(index=2, type=0, data=bytes([CommandType.KVS]) + encode(valid_request))) is None


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 10**9))
def test_aborted_transaction_restores_tables_and_indexes(seed):
    draw, store = random.Random(seed), Store()
    for index in range(1, 20):
        txn = store.begin(index)
        before = store.snapshot()
        for _ in range(draw.randrange(4)):
            key = bytes([draw.randrange(97, 100), draw.randrange(97, 100)])
            draw.choice([kv.put, lambda t, e: kv.delete(t, e.key), lambda t, e: kv.delete_tree(t, e.key[:1])])(
                txn, DirEntry(key=key, value=bytes([draw.randrange(3)]))
            )
        if draw.random() < 0.5:
            txn.abort()
            assert store.snapshot() == before
        else:
            txn.commit()
        assert store.tables.kvs.keys() == sorted(store.tables.kvs.rows)


def test_watch_registry_matches_rows_prefixes_and_tables_until_unregistered():
    registry, tokens = WatchRegistry(), {}
    for name, fill in {
        "row": lambda w: w.row("kvs", b"a/b"),
        "prefix": lambda w: w.prefix("kvs", b"a/"),
        "other": lambda w: w.prefix("kvs", b"b"),
        "table": lambda w: w.table("kvs"),
        "elsewhere": lambda w: w.table("nodes"),
    }.items():
        watch = WatchSet()
        fill(watch)
        tokens[name] = registry.register(watch, lambda: None)
    assert registry.match([("kvs", b"a/b")]) == [tokens["row"], tokens["prefix"], tokens["table"]]
    assert registry.match([("kvs", b"a")]) == [tokens["table"]]
    for token in tokens.values():
        registry.unregister(token)
    assert (registry.match([("kvs", b"a/b")]), len(registry)) == ([], 0)


def test_non_utf8_names_are_preserved():
    bench = Bench()
    non_utf8_name = b"\xff".decode("utf-8", "surrogateescape")
    bench.register(non_utf8_name, service=NodeService(id=non_utf8_name, service=non_utf8_name, kind=non_utf8_name))
    assert run_steps(catalog.instances(bench.store, WatchSet(), non_utf8_name))[0] == 1


# --- versions -------------------------------------------------------------------------------------------------


def test_write_increments_only_the_version_of_its_table():
    bench = Bench()

    def moved(change):
        before = [bench.store.tables.kvs.version, bench.store.tables.nodes.version]
        change()
        after = [bench.store.tables.kvs.version, bench.store.tables.nodes.version]
        return [new > old for old, new in zip(before, after, strict=True)]

    put = lambda: bench.write(kv.put, DirEntry(key=b"a", value=b"1"))  # noqa: E731
    assert moved(put) == [True, False]
    assert moved(put) == [False, False]  # the same value again changes nothing
    assert moved(lambda: bench.register("n")) == [False, True]
    assert moved(lambda: bench.write(kv.delete, b"a")) == [True, False]
    assert moved(lambda: bench.store.begin(99).abort()) == [False, False]


def test_node_removal_updates_keys_held_by_its_sessions():
    bench = Bench()
    bench.register("n")
    bench.write(session.create, Session(id=ID % 1, node="n"))
    bench.write(kv.lock, DirEntry(key=b"a", session=ID % 1))
    before = bench.store.tables.kvs.version
    bench.write(session.destroy, ID % 1)
    assert bench.store.tables.kvs.version > before

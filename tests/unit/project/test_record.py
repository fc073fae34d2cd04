"""Records are frozen, keep what their fields declare, and show no secret."""

import traceback

import pytest

from pyconsul_agent.primitives.record import MutableRecord, Record, field, fields, is_record, replace
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.go.compiled import compile_function


class Login(Record, kw_only=True):
    user: str = field(metadata={"wire": "User"})
    password: str = field(default="", repr=False)
    token: str = ""


class Visit(Login):
    pages: list[str] = field(default_factory=list)


class Counter(MutableRecord):
    count: int = 0


def test_assigning_to_a_row_raises():
    row = DirEntry(key=b"a")
    with pytest.raises(AttributeError, match="immutable"):
        row.key = b"b"
    assert (replace(row, key=b"b").key, row.key) == (b"b", b"a")


def test_mutable_record_is_assignable_and_unhashable():
    counter = Counter()
    counter.count += 1
    assert counter == Counter(1)
    with pytest.raises(TypeError, match="unhashable"):
        hash(counter)


def test_subclass_inherits_fields_and_keywords():
    assert [(spec.name, spec.metadata) for spec in fields(Visit)] == [
        ("user", {"wire": "User"}), ("password", {}), ("token", {}), ("pages", {}),
    ]  # fmt: skip
    with pytest.raises(TypeError, match="positional"):
        Visit(["/"], user="ann")
    assert is_record(Visit) and is_record(Visit(user="ann")) and not is_record(dict)


def test_instances_share_no_mutable_default():
    assert Visit(user="ann").pages is not Visit(user="bob").pages
    with pytest.raises(TypeError, match="mutable"):

        class Shared(Record):
            pages: list[str] = field(default=["/"])


def test_invalid_field_order_fails_at_definition():
    with pytest.raises(TypeError, match="cannot follow optional"):

        class Unordered(Record):
            first: int = 0
            second: int


def test_secrets_are_hidden_by_declaration_and_by_name():
    assert repr(Login(user="ann", password="p", token="t")) == "Login(user='ann', password=<hidden>, token=<hidden>)"


def test_traceback_shows_generated_source():
    with pytest.raises(ZeroDivisionError) as exc_info:
        compile_function("Sample to nothing", ["return 1 / value"], {})(0)
    assert "return 1 / value" in "".join(traceback.format_exception(exc_info.value))

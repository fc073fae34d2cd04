"""Classes of `records.dataclass` behave as those of the standard library."""

import copy
import dataclasses
import inspect
import itertools
from dataclasses import FrozenInstanceError, field, replace

import pytest

from pyconsul_agent import records

OPTIONS = [
    dict(zip(("frozen", "slots", "kw_only", "eq"), each, strict=True))
    for each in itertools.product((False, True), repeat=4)
]


def behavior(decorate):
    @decorate
    class Base:
        name: str
        tags: tuple = field(default_factory=tuple)
        secret: str = field(default="s", repr=False, compare=False)

    base = Base(name="a")

    @decorate
    class Child(Base):
        port: int = 80
        twice: int = field(init=False)

        def __post_init__(self):
            object.__setattr__(self, "twice", 2 * self.port)

    one = Child(name="a", port=1)
    seen = [repr(one), repr(base), repr(replace(one, port=2)), repr(copy.deepcopy(one))]
    seen += [one == Child(name="a", port=1, secret="other"), one == Child(name="b", port=1), one == base]
    seen += [[(each.name, each.type, each.kw_only) for each in dataclasses.fields(Child)], Base.__match_args__]
    seen += [[(each.name, each.kind) for each in inspect.signature(Child).parameters.values()]]
    for attempt in (lambda: hash(one) == hash(copy.copy(one)), lambda: setattr(one, "port", 3), Child):
        try:
            seen.append(attempt())
        except (TypeError, FrozenInstanceError) as error:
            seen.append(type(error))
    return seen


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_a_class_behaves_as_that_of_the_standard_library(options):
    assert behavior(records.dataclass(**options)) == behavior(dataclasses.dataclass(**options))


CALLS = [
    (("a",), {}), (("a", (1,)), {"port": 2}), ((), {"name": "a", "tags": None}),
    ((), {}), (("a", (), 1, 2), {}), (("a",), {"name": "b"}), (("a",), {"other": 1}), (("a",), {"seen": []}),
]  # fmt: skip


@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize(("positional", "named"), CALLS)
def test_first_and_later_instances_are_made_and_refused_as_by_the_standard_library(options, positional, named):
    def results(decorate):
        @decorate
        class Row:
            name: str
            tags: tuple = field(default_factory=tuple)
            port: int = 80
            seen: list = field(default_factory=list, init=False)

        for _ in range(20):
            try:
                yield repr(Row(*positional, **named))
            except TypeError as error:
                yield str(error).rpartition("()")[2]

    assert list(results(records.dataclass(**options))) == list(results(dataclasses.dataclass(**options)))


def test_a_constructor_is_compiled_only_for_a_class_with_many_instances():
    @records.dataclass(slots=True)
    class Row:
        port: int = 80

    Row()
    assert not inspect.isfunction(vars(Row)["__init__"])
    for port in range(20):
        Row(port)
    assert inspect.isfunction(vars(Row)["__init__"])

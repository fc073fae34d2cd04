"""Parameters by tier: fixed seeds and short forms for the ci tier, fresh seeds and full forms for the long tier."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from typing import Any

import pytest

FIRST_FRESH = "PYCONSUL_TEST_SEED"
"""The variable with the first fresh seed. It is drawn for each run and printed; set it to repeat a run."""
RELEASE_SEEDS = 20
"""The number of fresh seeds of each test that a release needs."""


def fresh_seeds(count: int) -> range:
    first = int(os.environ[FIRST_FRESH])
    return range(first, first + count)


def seed_params(fixed_seeds: Iterable[int], *marks: pytest.MarkDecorator, long: int) -> list[Any]:
    """The `fixed_seeds` with `marks`, and `long` fresh seeds. A release needs the fixed and the first fresh ones."""
    fixed_marks = long_marks(in_release=True) if pytest.mark.long in marks else marks
    params = [pytest.param(seed, marks=fixed_marks) for seed in fixed_seeds]
    for position, seed in enumerate(fresh_seeds(long)):
        params.append(pytest.param(seed, marks=long_marks(in_release=position < RELEASE_SEEDS)))
    return params


def long_marks(*, in_release: bool) -> list[pytest.MarkDecorator]:
    """The marks of a long test that a release may need."""
    return [pytest.mark.long, pytest.mark.release] if in_release else [pytest.mark.long]


def gated(names: Iterable[str], in_gate: Collection[str]) -> list[Any]:
    """A parameter for each name. Those that are `in_gate` gate a merge."""
    return [pytest.param(name, marks=pytest.mark.gate if name in in_gate else ()) for name in names]


def in_ci(*values: object, id: str = "short") -> Any:
    """The short form of a test with real processes."""
    return pytest.param(*values, marks=pytest.mark.process, id=id)


def in_full(*values: object, id: str = "full") -> Any:
    """The form of a test for the long tier."""
    return pytest.param(*values, marks=pytest.mark.long, id=id)

"""Parameters by tier: fixed seeds and short forms for CI, fresh seeds and full forms for the long tier."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest

FIRST_FRESH = "PYCONSUL_TEST_SEED"
"""The variable with the first fresh seed. It is drawn for each run and printed; set it to repeat a run."""


def fresh_seeds(count: int) -> range:
    first = int(os.environ[FIRST_FRESH])
    return range(first, first + count)


def seed_params(fixed_seeds: Iterable[int], *marks: pytest.MarkDecorator, long: int) -> list[Any]:
    """The `fixed_seeds` seeds with `marks`, and `long` fresh ones."""
    return [
        *(pytest.param(seed, marks=marks) for seed in fixed_seeds),
        *(pytest.param(seed, marks=pytest.mark.long) for seed in fresh_seeds(long)),
    ]


def in_ci(*values: object, id: str = "short") -> Any:
    """The short form of a test with real processes."""
    return pytest.param(*values, marks=pytest.mark.process, id=id)


def in_full(*values: object, id: str = "full") -> Any:
    """The form of a test for the long tier."""
    return pytest.param(*values, marks=pytest.mark.long, id=id)

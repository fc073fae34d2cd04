"""The real-process torture's checkers are silent about right histories and find every planted fault."""

import random
from pathlib import Path

import pytest

from scripts.lib.torture.judge import Circumstances, judge
from scripts.lib.torture.plant import PLANTS, planted
from scripts.lib.torture.record import read_lines
from tests.recorded_history import record_history

HISTORY_PATH = Path(__file__).with_name("torture_history.jsonl")
"""Of real servers under faults: one generation of keys and one of locks."""
NO_FAULTS = Circumstances(calm=[(0.0, 1000.0)])
SEEDS = range(200)
SPOILED_EACH = 20


@pytest.mark.heavy_variants
@pytest.mark.parametrize("block", range(4))
def test_valid_histories_pass(block):
    for seed in SEEDS[block::4]:
        assert judge(record_history(seed), NO_FAULTS) == [], f"seed {seed}"


@pytest.mark.gate
@pytest.mark.parametrize("name", PLANTS)
def test_injected_fault_is_always_detected(name):
    injected_count = 0
    for seed in range(300):
        operations = planted(name, record_history(seed), random.Random(seed))
        if operations is None:
            continue
        assert judge(operations, NO_FAULTS), f"seed {seed}"
        injected_count += 1
        if injected_count == SPOILED_EACH:
            break
    assert injected_count == SPOILED_EACH


def real():
    with HISTORY_PATH.open() as file:
        return read_lines(file)[0]


def test_consul_history_passes():
    assert len(real()) > 600
    assert judge(real(), Circumstances()) == []
    assert judge(real(), Circumstances(real="s1")) == []


@pytest.mark.parametrize("name", PLANTS)
def test_fault_injected_into_consul_history_is_detected(name):
    for seed in range(5):
        operations = planted(name, real(), random.Random(seed))
        assert operations is not None
        assert judge(operations, Circumstances()), f"seed {seed}"


def test_default_read_may_be_stale_under_consul_leader():
    operations = planted("stale-read", real(), random.Random(1))
    altered_operation = next(after for after, before in zip(operations, real(), strict=True) if after != before)
    altered_operation.mode = "default"
    assert judge(operations, Circumstances())
    assert judge(operations, Circumstances(real="s1")) == []

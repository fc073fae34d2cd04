"""Gossip cores for long: mutated packets, mixed faults in small pools, a day of one pool, and a large one."""

import json
import resource

import pytest

from tests.support.gossip import measure
from tests.support.gossip.day import PoolDay
from tests.support.gossip.faults import run_faults
from tests.support.gossip.fuzz import FuzzReport, GossipFuzzer
from tests.support.processes import ROOT
from tests.support.tiers import fresh_seeds, in_full

PART = 50_000
GROWTH_MIB_MAX = 64


def recorded_packets():
    """Datagrams that were captured between real agents."""
    packets = []

    def walk(value):
        if isinstance(value, dict):
            for key, item in value.items():
                if isinstance(item, str) and key.endswith("hex"):
                    packets.append(bytes.fromhex(item))
                else:
                    walk(item)
        elif isinstance(value, list):
            for item in value:
                walk(item)

    for name in ("captured_consul", "captured_serf", "messages"):
        walk(json.loads((ROOT / "conformance" / "vectors" / "gossip" / f"{name}.json").read_text()))
    return sorted({data for data in packets if 0 < len(data) <= 1500})


def peak_mib():
    """The most memory that this process had."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


@pytest.mark.parametrize(
    ("seed", "count"), [pytest.param(1, 100_000, marks=pytest.mark.heavy), in_full(fresh_seeds(1)[0], 5_000_000)]
)
def test_mutated_packets_raise_only_decode_errors_and_hold_no_memory(seed, count):
    report, fuzzer = FuzzReport(), GossipFuzzer(seed, recorded_packets())
    fuzzer.run(PART, report)
    first_mib = peak_mib()
    fuzzer.run(count - PART, report)
    assert report.inputs >= count
    assert report.escapes == []
    assert peak_mib() - first_mib <= GROWTH_MIB_MAX


FIRST_BATCH, *LATER_BATCHES = fresh_seeds(2000)[::100]


@pytest.mark.long
@pytest.mark.parametrize("first", [pytest.param(FIRST_BATCH, marks=pytest.mark.release), *LATER_BATCHES])
def test_members_agree_after_mixed_faults(first):
    assert {seed: failure for seed in range(first, first + 100) if (failure := run_faults(seed).failure)} == {}


@pytest.mark.long
@pytest.mark.parametrize("seed", fresh_seeds(1))
@pytest.mark.parametrize("hours", [pytest.param(6.0, marks=pytest.mark.release), 24.0])
def test_day_of_loss_and_stalls_causes_no_false_failures(seed, hours):
    report = PoolDay(seed, agents=30, loss=0.05, stall_s=20.0, stall_every_s=60.0, vanish=False).run(hours)
    assert report.broken(detection=True) == [], report.text()


@pytest.mark.long
def test_join_and_death_reach_1000_members_in_time():
    measurement = measure.convergence(1, 1000, loss=0.0)
    assert measurement.join_rounds <= measure.JOIN_ROUNDS_MAX
    assert measurement.last_failed_s <= measurement.failure_bound_s
    assert measurement.false_failures == 0
    assert measure.bytes_per_member(1000) <= measure.MEMBER_BYTES_MAX

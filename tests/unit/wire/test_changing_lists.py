"""Successive versions of a long list are encoded and decoded correctly, and only their changed rows take work."""

import random

import pytest

from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import IndexedHealthChecks
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.encoded_list import ROWS_PER_RUN, EncodedList
from pyconsul_agent.wire.sliced import DecodedRuns, decode_in_steps

ROWS = 700
UNLIMITED = 1 << 30


def list_versions():
    """Yield a list after each insertion, replacement or deletion, including at its ends."""
    draw = random.Random(1)
    rows = [HealthCheck(check_id=str(number)) for number in range(ROWS)]
    for number in range(20):
        yield tuple(rows)
        position = draw.choice([0, len(rows) - 1, draw.randrange(len(rows))])
        rows[position : position + draw.randrange(2)] = [HealthCheck(check_id=f"new{number}")] * draw.randrange(3)


@pytest.mark.parametrize("bytes_max", [UNLIMITED, 1000])
def test_only_changed_row_ranges_are_reencoded(bytes_max):
    encoded = []

    def encode(rows):
        encoded.extend(rows)
        return "".join(f"{row.check_id}," for row in rows).encode()

    cache = EncodedList(encode, bytes_max)
    for number, rows in enumerate(list_versions()):
        expected = encode(rows)
        encoded.clear()
        assert b"".join(run for batch in cache.batches(rows) for run in batch) == expected
        assert (len(encoded) <= 2 * ROWS_PER_RUN) == (number > 0 and bytes_max == UNLIMITED)


@pytest.mark.parametrize("bytes_max", [UNLIMITED, 100_000])
def test_only_changed_row_ranges_are_decoded_again(bytes_max):
    cache, previous = DecodedRuns(bytes_max), ()
    for number, rows in enumerate(list_versions()):
        reply = IndexedHealthChecks(index=number, health_checks=rows)
        decoded = run_steps(decode_in_steps(IndexedHealthChecks, msgpack.encode(reply), cache))
        assert decoded == reply
        new_rows = set(map(id, decoded.health_checks)) - set(map(id, previous))
        assert (len(new_rows) < ROWS // 10) == (number > 0 and bytes_max == UNLIMITED)
        previous = decoded.health_checks

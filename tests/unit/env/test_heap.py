"""Regular garbage collections follow the work that an agent does, and large reads reuse freed memory."""

import asyncio
import os
import platform
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from pyconsul_agent.env.daemon import heap
from tests.support.processes import ROOT

GIB = 1024**3
ROUNDS = 12


@pytest.mark.parametrize(
    ("limit_bytes", "cpu_per_round_s", "collections"),
    [
        pytest.param(4 * GIB, 0.25, 3, id="idle"),
        pytest.param(4 * GIB, 2.0, ROUNDS, id="busy"),
        pytest.param(GIB // 4, 0.25, ROUNDS, id="idle with little memory"),
    ],
)
async def test_only_an_idle_agent_with_enough_memory_skips_collections(
    monkeypatch, limit_bytes, cpu_per_round_s, collections
):
    collector = Mock()
    sleep = AsyncMock(side_effect=[*[None] * ROUNDS, asyncio.CancelledError])
    monkeypatch.setattr(heap, "gc", collector)
    monkeypatch.setattr(heap, "sleep", sleep)
    monkeypatch.setattr(heap, "time", SimpleNamespace(process_time=lambda: sleep.await_count * cpu_per_round_s))
    monkeypatch.setattr(heap, "read_memory_limit", lambda _: limit_bytes)
    monkeypatch.setattr(heap, "_map_large_buffers", Mock())
    with pytest.raises(asyncio.CancelledError):
        await heap.HeapTuner().run(AsyncMock())
    assert collector.collect.call_count == collections


THAW_PROGRAM = """
import asyncio, gc, weakref
from pyconsul_agent.env.daemon import heap

class Cycle:
    pass

async def main():
    heap.MAINTENANCE_INTERVAL_S, heap.UNFREEZE_EVERY_ROUNDS = 0, 1
    tuner = asyncio.create_task(heap.HeapTuner().run(lambda: asyncio.sleep(0)))
    for _ in range(5):
        await asyncio.sleep(0)
    cycle = Cycle()
    cycle.rows = [[cycle] for _ in range(3 * gc.get_freeze_count())]
    gc.freeze()
    reference = weakref.ref(cycle)
    del cycle
    for _ in range(5):
        await asyncio.sleep(0)
    print("freed" if reference() is None else "kept")

asyncio.run(main())
"""


@pytest.mark.gate
@pytest.mark.parametrize("allocator", ["pymalloc", "malloc"])
def test_frozen_garbage_is_freed_with_either_allocator(allocator):
    environ = {**os.environ, "PYTHONMALLOC": allocator}
    output = subprocess.check_output([sys.executable, "-c", THAW_PROGRAM], env=environ, cwd=ROOT, text=True)
    assert output.strip() == "freed"


LARGE_READS_PROGRAM = """
import asyncio, resource
from pyconsul_agent.env.daemon import heap

def faults_of_a_read():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    buffers = [bytearray(1024 * 1024) for _ in range(6)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

async def main():
    heap.read_memory_limit = lambda read: 4 * 1024**3
    tuner = asyncio.create_task(heap.HeapTuner().run(lambda: asyncio.sleep(0)))
    for _ in range(5):
        await asyncio.sleep(0)
    print([faults_of_a_read() for _ in range(4)][-1])

asyncio.run(main())
"""


@pytest.mark.gate
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's allocator")
def test_a_large_read_reuses_the_pages_of_the_one_before():
    faults = subprocess.check_output([sys.executable, "-c", LARGE_READS_PROGRAM], cwd=ROOT, text=True)
    assert int(faults) < 256, "fewer than the pages of one of its six buffers"

"""Reading memory limits, and converting free resources into headroom."""

from types import SimpleNamespace

import pytest

from pyconsul_agent.server.quota.resources import MIB, HeadroomEstimate, MemoryUsage, read_memory

HOST = {"/proc/meminfo": "MemTotal: 4194304 kB\nMemAvailable: 3145728 kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n"}
V2 = "/sys/fs/cgroup"
V1 = "/sys/fs/cgroup/memory"


def fake_files(texts):
    def read(path):
        if path not in texts:
            raise FileNotFoundError(path)
        return str(texts[path]).encode()

    return SimpleNamespace(read=read)


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        pytest.param({}, None, id="no /proc"),
        pytest.param(HOST, MemoryUsage(4096 * MIB, 1024 * MIB), id="host"),
        pytest.param(
            HOST
            | {"/proc/self/cgroup": "0::/system.slice/pyconsul.service\n"}
            | {f"{V2}/system.slice/pyconsul.service/memory.max": "max\n"}
            | {f"{V2}/system.slice/memory.max": 220 * MIB, f"{V2}/system.slice/memory.current": 200 * MIB}
            | {f"{V2}/system.slice/memory.stat": f"anon 1\nactive_file {20 * MIB}\ninactive_file {80 * MIB}\n"},
            MemoryUsage(220 * MIB, 100 * MIB),
            id="limit of a parent cgroup, without the page cache",
        ),
        pytest.param(
            HOST
            | {"/proc/self/cgroup": "5:cpu:/docker/ab\n4:memory:/docker/ab\n"}
            | {f"{V1}/memory.limit_in_bytes": 220 * MIB, f"{V1}/memory.usage_in_bytes": 90 * MIB},
            MemoryUsage(220 * MIB, 90 * MIB),
            id="cgroup v1 in a container",
        ),
    ],
)
def test_tightest_memory_limit_is_found(texts, expected):
    assert read_memory(fake_files(texts)) == expected


def test_disk_headroom_leaves_room_for_two_snapshots():
    headroom = HeadroomEstimate().update(132 * MIB, None, snapshot_bytes=20 * MIB, log_bytes=10 * MIB)
    assert (headroom.resource, headroom.growth_bytes) == ("disk space", 10 * MIB)


def test_deletion_restores_headroom_even_if_process_memory_is_unchanged():
    estimate, full = HeadroomEstimate(), MemoryUsage(200 * MIB, 160 * MIB)
    assert estimate.update(2**40, full, snapshot_bytes=80 * MIB, log_bytes=0).growth_bytes == 0
    assert estimate.update(2**40, full, snapshot_bytes=MIB, log_bytes=0).growth_bytes == 10 * MIB
    fragmented_usage = MemoryUsage(200 * MIB, 180 * MIB)
    assert estimate.update(2**40, fragmented_usage, snapshot_bytes=MIB, log_bytes=0).growth_bytes == 0

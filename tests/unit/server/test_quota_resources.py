"""Reading memory limits, and converting free resources into headroom."""

import errno
import os
from types import SimpleNamespace

import pytest

from pyconsul_agent.env.memory import AgentMemory, read_memory_limit
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.server.quota.resources import MIB, Measurement, headroom_of

HOST = {"/proc/meminfo": "MemTotal: 4194304 kB\nMemAvailable: 3145728 kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n"}
V2 = "/sys/fs/cgroup"
V1 = "/sys/fs/cgroup/memory"


def fake_files(texts):
    def read(path):
        if path not in texts:
            raise FileNotFoundError(path)
        return str(texts[path]).encode()

    return read


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        pytest.param({}, None, id="no /proc"),
        pytest.param(
            {"/proc/self/cgroup": "4:memory:/", f"{V1}/memory.limit_in_bytes": 2**63 - 4096}, None, id="no limit"
        ),
        pytest.param(HOST, 4096 * MIB, id="host"),
        pytest.param(
            HOST
            | {"/proc/self/cgroup": "0::/system.slice/pyconsul.service\n"}
            | {f"{V2}/system.slice/pyconsul.service/memory.max": "max\n"}
            | {f"{V2}/system.slice/memory.max": 220 * MIB, f"{V2}/system.slice/memory.current": 200 * MIB}
            | {f"{V2}/system.slice/memory.stat": f"anon 1\nactive_file {20 * MIB}\ninactive_file {80 * MIB}\n"},
            220 * MIB,
            id="limit of a parent cgroup, whatever is in use",
        ),
        pytest.param(
            HOST
            | {"/proc/self/cgroup": "5:cpu:/docker/ab\n4:memory:/docker/ab\n"}
            | {f"{V1}/memory.limit_in_bytes": 220 * MIB, f"{V1}/memory.usage_in_bytes": 90 * MIB},
            220 * MIB,
            id="cgroup v1 in a container",
        ),
    ],
)
def test_tightest_memory_limit_is_found(texts, expected):
    assert read_memory_limit(fake_files(texts)) == expected


def test_disk_headroom_leaves_room_for_two_snapshots():
    measurement = Measurement(state_bytes=40 * MIB, stored_bytes=30 * MIB, disk=(132 * MIB, 1024 * MIB))
    headroom = headroom_of(measurement, 0, None)
    assert (headroom.resource, headroom.growth_bytes, headroom.limit_bytes) == ("disk space", 10 * MIB, 50 * MIB)


@pytest.mark.parametrize("total_bytes", [8 * MIB, 32 * MIB, 64 * MIB])
def test_small_state_can_grow_on_a_small_disk_despite_a_long_log(total_bytes):
    measurement = Measurement(state_bytes=10_000, stored_bytes=total_bytes // 3, disk=(total_bytes // 2, total_bytes))
    assert headroom_of(measurement, 0, None).growth_bytes > total_bytes // 20


def test_configured_limit_replaces_the_default_and_off_ignores_the_disk():
    assert headroom_of(Measurement(), 0, 50 * MIB).limit_bytes == 50 * MIB
    assert headroom_of(Measurement(), 90 * MIB, 50 * MIB).limit_bytes == 90 * MIB
    assert headroom_of(Measurement(disk=(0, MIB)), -1, 50 * MIB) is None
    assert headroom_of(Measurement(), 0, None) is None


def test_default_share_grows_with_the_memory():
    limits = [AgentMemory(size * MIB).state_bytes_max // MIB for size in (128, 220, 256, 512, 1024, 4096)]
    assert limits == [16, 52, 68, 183, 414, 1796]


@pytest.mark.parametrize("limit_mib", [220, 256, 512, 4096, 65536])
def test_full_state_fits_twice_as_during_a_restore(limit_mib):
    memory = AgentMemory(limit_mib * MIB)
    assert 2 * memory.state_bytes_max + memory.caches.bytes_max + 96 * MIB <= memory.limit_bytes


def test_small_server_keeps_less_of_the_log_in_memory():
    limits = [AgentMemory(size).log_bytes_max(16 * MIB) // MIB for size in (256 * MIB, 1024 * MIB, 4096 * MIB, None)]
    assert limits == [4, 16, 16, 16]


def report_disk(monkeypatch, **counts):
    usual = {"f_frsize": 10, "f_blocks": 100, "f_bavail": 50, "f_files": 9, "f_favail": 9}
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(**usual | counts))


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ({"f_favail": -1}, (500, 1000)),
        ({"f_favail": 0}, (500, 1000)),
        ({"f_files": 0, "f_favail": 0}, (500, 1000)),
        ({"f_bavail": 0}, (0, 1000)),
        ({"f_blocks": 0, "f_bavail": 0}, None),
        ({"f_frsize": 0}, None),
        ({"f_bavail": -1}, None),
        ({"f_blocks": 2**64 - 1, "f_bavail": 0}, None),
    ],
)
def test_undefined_counts_do_not_mean_a_full_disk(monkeypatch, tmp_path, counts, expected):
    report_disk(monkeypatch, **counts)
    assert RealFiles().space(str(tmp_path)) == expected


def test_disk_that_has_run_out_of_inodes_is_full(monkeypatch, tmp_path):
    def refuse(**options):
        raise OSError(errno.ENOSPC, "No space left on device")

    report_disk(monkeypatch, f_favail=0)
    monkeypatch.setattr("tempfile.TemporaryFile", refuse)
    assert RealFiles().space(str(tmp_path)) == (0, 1000)


@pytest.mark.parametrize(
    ("limit_mib", "is_server", "state_mib", "cache_mib"),
    [(256, False, 0, 48), (128, False, 0, 32), (256, True, 1, 48), (256, True, 68, 12), (4096, True, 1796, 192)],
)
def test_cached_replies_get_48_mib_where_that_fits(limit_mib, is_server, state_mib, cache_mib):
    memory = AgentMemory(limit_mib * MIB, is_server=is_server)
    memory.divide(state_mib * MIB)
    assert memory.caches.replies_bytes_max == cache_mib * MIB


def test_large_reads_lend_only_what_the_cached_replies_use():
    memory = AgentMemory(256 * MIB, is_server=False)
    assert memory.large_reads.bytes_max == 168 * MIB
    memory.caches.add_replies(20 * MIB)
    assert (memory.large_reads.bytes_max, memory.caches.free_bytes) == (160 * MIB, 4 * MIB)
    memory.caches.add_replies(-20 * MIB)
    assert memory.large_reads.bytes_max == 168 * MIB

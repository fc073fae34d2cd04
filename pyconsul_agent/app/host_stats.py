"""Host and runtime statistics for `consul info` and `/v1/agent/host`.

All values come from /proc and system calls. Unavailable values are omitted or reported as zero.
"""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.env.base import Files
from pyconsul_agent.wire.go.gojson import Ordered

PROC_BYTES_MAX = 256 * 1024
KIB = 1024
MEMINFO_FIELDS = {
    "total": "MemTotal",
    "available": "MemAvailable",
    "free": "MemFree",
    "active": "Active",
    "inactive": "Inactive",
    "buffers": "Buffers",
    "cached": "Cached",
    "shared": "Shmem",
    "slab": "Slab",
    "mapped": "Mapped",
    "swaptotal": "SwapTotal",
    "swapfree": "SwapFree",
    "committedas": "Committed_AS",
    "commitlimit": "CommitLimit",
}
"""Maps the memory fields in the response to their names in /proc/meminfo."""
_GO_ARCH_BY_MACHINE = {"x86_64": "amd64", "AMD64": "amd64", "ARM64": "arm64", "aarch64": "arm64", "i686": "386"}
"""Maps the kernel's architecture names to Consul's, which scripts expect."""


def runtime_stats(tasks: int) -> Mapping[str, str]:
    """Return the `runtime` section. `goroutines` reports the closest equivalent: the event loop's tasks."""
    machine = platform.machine()
    cpu_count = str(os.cpu_count() or 1)
    return {
        "arch": _GO_ARCH_BY_MACHINE.get(machine, machine),
        "cpu_count": cpu_count,
        "goroutines": str(tasks),
        "max_procs": cpu_count,
        "os": sys.platform,
        "version": f"python{platform.python_version()}",
    }


def host_document(files: Files, *, hostname: str, data_dir: str, now_ns: int) -> Ordered:
    """Return information about the host's memory, processors, system and disk."""
    return Ordered(
        Memory=_memory_stats(_read(files, "/proc/meminfo")),
        CPU=_cpu_info(_read(files, "/proc/cpuinfo")),
        Host=_system_info(files, hostname, now_ns),
        Disk=_disk(data_dir or "/"),
        CollectionTime=now_ns,
        Errors=None,
    )


def _read(files: Files, path: str) -> str:
    try:
        return files.read(path)[:PROC_BYTES_MAX].decode("utf-8", "replace")
    except OSError:
        return ""


def _parse_pairs(text: str, separator: str) -> dict[str, str]:
    parts = (line.partition(separator) for line in text.splitlines())
    return {key.strip(): value.strip().strip('"') for key, _, value in parts if value}


def _parse_number(text: str) -> int:
    digits = text.split()[0] if text else ""
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 20 else 0


def _memory_stats(text: str) -> Ordered:
    meminfo = _parse_pairs(text, ":")
    sizes = {
        field_name: _parse_number(meminfo.get(meminfo_key, "")) * KIB
        for field_name, meminfo_key in MEMINFO_FIELDS.items()
    }
    used_bytes = max(0, sizes["total"] - sizes["free"] - sizes["buffers"] - sizes["cached"])
    percent = used_bytes / sizes["total"] * 100 if sizes["total"] else 0.0
    return Ordered(
        total=sizes.pop("total"), available=sizes.pop("available"), used=used_bytes, usedPercent=percent, **sizes
    )


def _cpu_info(text: str) -> list[Ordered]:
    cpus = []
    for block in text.split("\n\n"):
        cpu_fields = _parse_pairs(block, ":")
        if "processor" not in cpu_fields:
            continue
        speed = cpu_fields.get("cpu MHz", "0")
        cpus.append(
            Ordered(
                cpu=_parse_number(cpu_fields["processor"]),
                vendorId=cpu_fields.get("vendor_id", ""),
                family=cpu_fields.get("cpu family", ""),
                model=cpu_fields.get("model", ""),
                physicalId=cpu_fields.get("physical id", ""),
                coreId=cpu_fields.get("core id", ""),
                cores=1,
                modelName=cpu_fields.get("model name", ""),
                mhz=float(speed) if speed.replace(".", "", 1).isdigit() else 0.0,
                cacheSize=_parse_number(cpu_fields.get("cache size", "")),
                flags=cpu_fields.get("flags", "").split(),
            )
        )
    return cpus


def _system_info(files: Files, hostname: str, now_ns: int) -> Ordered:
    distribution = _parse_pairs(_read(files, "/etc/os-release"), "=")
    uptime = _parse_number(_read(files, "/proc/uptime").partition(".")[0])
    return Ordered(
        hostname=hostname,
        uptime=uptime,
        bootTime=now_ns // 1_000_000_000 - uptime if uptime else 0,
        procs=0,
        os=sys.platform,
        platform=distribution.get("ID", ""),
        platformFamily=distribution.get("ID_LIKE", distribution.get("ID", "")),
        platformVersion=distribution.get("VERSION_ID", ""),
        kernelVersion=platform.release(),
        kernelArch=platform.machine(),
        virtualizationSystem="",
        virtualizationRole="",
        hostid="",
    )


def _disk(path: str) -> Mapping[str, Any]:
    if not hasattr(os, "statvfs"):
        return Ordered(path=path)
    try:
        disk = os.statvfs(path)
    except OSError:
        return Ordered(path=path)
    total = disk.f_blocks * disk.f_frsize
    free_bytes = disk.f_bavail * disk.f_frsize
    used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    inodes_used = disk.f_files - disk.f_ffree
    return Ordered(
        path=path,
        fstype="",
        total=total,
        free=free_bytes,
        used=used_bytes,
        usedPercent=used_bytes / (used_bytes + free_bytes) * 100 if used_bytes + free_bytes else 0.0,
        inodesTotal=disk.f_files,
        inodesUsed=inodes_used,
        inodesFree=disk.f_ffree,
        inodesUsedPercent=inodes_used / disk.f_files * 100 if disk.f_files else 0.0,
    )

"""Measure the image's size, a container's time to its first HTTP response, and a cluster's memory use.

    scripts/bench image [--image pyconsul] [--runs 7]

The time is measured from Docker's StartedAt. Memory is the VmRSS of the agent and init processes in the four containers
from compose.yml. This needs a local Docker engine and an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import datetime
import http.client
import statistics
import time
from pathlib import Path

from conformance.containers.engine import Containers, Node, docker

PATIENCE_S = 60.0


def processor_s(identity: str) -> float:
    """Return the CPU time that a container has used, or 0 if its cgroup cannot be read."""
    for path, unit in (
        (f"/sys/fs/cgroup/cpuacct/docker/{identity}/cpuacct.usage", 1e9),
        (f"/sys/fs/cgroup/system.slice/docker-{identity}.scope/cpu.stat", 1e6),
        (f"/sys/fs/cgroup/docker/{identity}/cpu.stat", 1e6),
    ):
        if Path(path).exists():
            return int(Path(path).read_text().split()[-1 if unit == 1e9 else 1]) / unit
    return 0.0


def first_answer_s(containers: Containers, node: Node) -> tuple[float, float]:
    """Start a container afresh, and return the wall-clock and CPU seconds until its first response."""
    containers.remove_container(node)
    containers.create(node)
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        connection = http.client.HTTPConnection(containers.host(node), 8500, timeout=1)
        try:
            connection.request("GET", "/v1/agent/self")
            connection.getresponse().read()
        except OSError, http.client.HTTPException:
            time.sleep(0.005)
            continue
        finally:
            connection.close()
        now = datetime.datetime.now(datetime.UTC)
        details = containers.inspect(node)
        started_at = datetime.datetime.fromisoformat(details["State"]["StartedAt"][:26].rstrip("Z") + "+00:00")
        return (now - started_at).total_seconds(), processor_s(details["Id"])
    raise TimeoutError(f"{node.name} is not responding")


def memory_mib(node: Node) -> float:
    """Return the total VmRSS of a container's processes, in MiB."""
    total = 0
    for pid in docker("top", node.name, "-o", "pid").split()[1:]:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        total += next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:"))
    return total / 1024


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--image", default="pyconsul")
    parser.add_argument("--runs", type=int, default=7)
    options = parser.parse_args(arguments)
    print(f"image: {int(docker('image', 'inspect', '-f', '{{.Size}}', options.image)) / 1e6:.0f} MB")
    containers = Containers(options.image, "pyconsul-figures", "172.28.6", "127.28.6", servers=3, clients=1)
    containers.create_network()
    try:
        server = containers.servers[0]
        times, cpu_times = zip(*(first_answer_s(containers, server) for _ in range(options.runs)), strict=True)
        print(f"start to first HTTP response: median {statistics.median(times):.2f} s, max {max(times):.2f} s")
        print(f"processor time until then: median {statistics.median(cpu_times):.2f} s")
        for node in containers.nodes.values():
            if node.state == "absent":
                containers.create(node)
        print(docker("exec", server.name, "pyconsul", "troubleshoot", "-wait", "60s"))
        time.sleep(10)
        print("memory:", ", ".join(f"{name} {memory_mib(node):.0f} MiB" for name, node in containers.nodes.items()))
    finally:
        containers.remove()
    return 0

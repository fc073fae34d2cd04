"""Figures of the image: its size, the time from a container's start to its first HTTP answer, memory of a cluster.

    scripts/bench image [--image pyconsul] [--runs 7]

The time begins with the engine's own StartedAt. Memory is that of compose.yml's four containers as processes see it:
VmRSS of the agent and of its init. Needs a Docker engine on this machine, on which nothing else should be busy.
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
    """Processor time that a container has used, 0 where its control group cannot be read."""
    for path, unit in (
        (f"/sys/fs/cgroup/cpuacct/docker/{identity}/cpuacct.usage", 1e9),
        (f"/sys/fs/cgroup/system.slice/docker-{identity}.scope/cpu.stat", 1e6),
        (f"/sys/fs/cgroup/docker/{identity}/cpu.stat", 1e6),
    ):
        if Path(path).exists():
            return int(Path(path).read_text().split()[-1 if unit == 1e9 else 1]) / unit
    return 0.0


def first_answer_s(at: Containers, node: Node) -> tuple[float, float]:
    """Start a container anew; seconds from its start to the first answer, and processor time until then."""
    at.remove_container(node)
    at.create(node)
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        connection = http.client.HTTPConnection(at.host(node), 8500, timeout=1)
        try:
            connection.request("GET", "/v1/agent/self")
            connection.getresponse().read()
        except (OSError, http.client.HTTPException):
            time.sleep(0.005)
            continue
        finally:
            connection.close()
        now = datetime.datetime.now(datetime.UTC)
        found = at.inspect(node)
        began = datetime.datetime.fromisoformat(found["State"]["StartedAt"][:26].rstrip("Z") + "+00:00")
        return (now - began).total_seconds(), processor_s(found["Id"])
    raise TimeoutError(f"{node.name} does not answer")


def memory_mib(node: Node) -> float:
    """VmRSS of all processes of a container."""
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
    at = Containers(options.image, "pyconsul-figures", "172.28.6", "127.28.6", servers=3, clients=1)
    at.create_network()
    try:
        one = at.servers[0]
        times, used = zip(*(first_answer_s(at, one) for _ in range(options.runs)), strict=True)
        print(f"start to first HTTP answer: median {statistics.median(times):.2f} s, most {max(times):.2f} s")
        print(f"processor time until then: median {statistics.median(used):.2f} s")
        for node in at.nodes.values():
            if node.state == "absent":
                at.create(node)
        print(docker("exec", one.name, "pyconsul", "troubleshoot", "-wait", "60s"))
        time.sleep(10)
        print("memory:", ", ".join(f"{name} {memory_mib(node):.0f} MiB" for name, node in at.nodes.items()))
    finally:
        at.remove()
    return 0

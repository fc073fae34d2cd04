"""Measure the image size, the time to elect a first leader, idle server memory and agent startup time.

    scripts/bench cluster [--net 127.0.0] [--port-base 8300] [--python PATH] [--image pyconsul] [--rounds 3]

Three servers run as processes on loopback addresses, with raft_multiplier 1 as in the image. The time to the first
leader is measured from the start of the first process. The servers start together, so -retry-join is not needed. Times
are medians.
"""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path


def image_size(image: str) -> str:
    """Return the uncompressed image size, as `docker images` reports it."""
    try:
        done = subprocess.run(
            ["docker", "image", "inspect", "-f", "{{.Size}}", image], capture_output=True, text=True, check=False
        )
    except FileNotFoundError:
        return "not measured: no docker"
    return f"{int(done.stdout) / 1e6:.0f} MB" if done.returncode == 0 else f"not measured: {done.stderr.strip()}"


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--net", default="127.0.0")
    parser.add_argument("--port-base", type=int, default=8300)
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--image", default="pyconsul")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)

    from conformance.example.backend import Missing, Ports, http, until
    from conformance.example.loopback import Loopback, require_free

    ports = Ports.from_base(options.port_base)
    leader_s, answer_s, resident_kb = [], [], []
    for _ in range(options.rounds):
        try:
            require_free(options.net, ports, (2, 3, 4))
        except Missing as error:
            sys.exit(f"measure: {error}")
        cluster = Loopback(python=options.python, net=options.net, ports=ports)
        try:
            started_at = time.monotonic()
            cluster.start("server1", ["-server", "-bootstrap-expect", "3"])
            first = cluster.ip("server1")

            def answers() -> None:
                http(first, ports.http, "/v1/status/leader")  # noqa: B023

            until(answers, 30, 0.01)
            answer_s.append(time.monotonic() - started_at)
            cluster.remove("server1")

            started_at = time.monotonic()
            for number in (1, 2, 3):
                join = [] if number == 1 else ["-retry-join", first, "-retry-interval", "1s"]
                cluster.start(f"server{number}", ["-server", "-bootstrap-expect", "3", *join])

            def leads() -> None:
                assert http(first, ports.http, "/v1/status/leader"), "no leader"  # noqa: B023

            until(leads, 60, 0.01)
            leader_s.append(time.monotonic() - started_at)
            time.sleep(10)
            status = Path(f"/proc/{cluster.process('server2').pid}/status").read_text()
            resident = re.search(r"VmRSS:\s+(\d+)", status)
            assert resident is not None, status
            resident_kb.append(int(resident[1]))
        finally:
            cluster.close()
    print(f"image size                                {image_size(options.image)}")
    print(f"first leader of three empty servers       {statistics.median(leader_s):.2f} s")
    print(f"memory of an idle follower (RSS)          {statistics.median(resident_kb) / 1024:.0f} MiB")
    print(f"agent start to first HTTP response        {statistics.median(answer_s):.2f} s")
    return 0

"""Measure the time to register 10,000 services on 100 nodes, and the server's memory use afterwards.

    scripts/bench catalog [--services 10000] [--nodes 100] [--connections 8] [--rounds 1] [--against REV]

Each service has a unique name, a check and two tags. It is registered with one PUT to /v1/catalog/register on a single
server that stores its data on disk. Each connection sends its requests sequentially. Registration must take no longer
than Consul's in the same run, or than 30 s, and resident memory must not exceed 190 MiB.
"""

from __future__ import annotations

import http.client
import json
import statistics
import threading
import time

from scripts.lib.bench.frame import CONSUL, HTTP_PORT, OURS, Make, Server, fleet, makes, parser, private_mib

SECONDS_MAX = 30.0
RESIDENT_MIB_MAX = 190.0
SETTLE_S = 3.0


def row(number: int, nodes: int) -> bytes:
    """Build the registration request for one service."""
    node = f"node-{number % nodes:03}"
    service = f"service-{number:05}"
    return json.dumps(
        {
            "Node": node,
            "Address": f"10.0.{number % nodes // 250}.{number % nodes % 250 + 1}",
            "Service": {"ID": service, "Service": service, "Tags": ["v1", "eu"], "Port": 1024 + number % 50_000},
            "Check": {"Node": node, "CheckID": f"check-{number}", "Name": "up", "Status": "passing",
                      "ServiceID": service},
        }
    ).encode()  # fmt: skip


def register(server: Server, services: int, nodes: int, connections: int) -> float:
    """Register all services and return the elapsed seconds. Raises RuntimeError if a registration is rejected."""
    failures: list[str] = []

    def send(first: int) -> None:
        connection = http.client.HTTPConnection(server.address, HTTP_PORT, timeout=60)
        try:
            for number in range(first, services, connections):
                connection.request("PUT", "/v1/catalog/register", bodies[number])
                answer = connection.getresponse()
                text = answer.read()
                if answer.status != 200:
                    raise RuntimeError(f"{answer.status} {text!r}")
        except (OSError, RuntimeError, http.client.HTTPException) as error:
            failures.append(repr(error))
        finally:
            connection.close()

    bodies = [row(number, nodes) for number in range(services)]
    threads = [threading.Thread(target=send, args=(first,)) for first in range(connections)]
    started_at = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    elapsed_s = time.perf_counter() - started_at
    if failures:
        raise RuntimeError(f"{server.make.label}: {failures[0]}")
    return elapsed_s


def main(arguments: list[str]) -> int:
    """Measure each implementation. Return 1 if a limit is missed."""
    options = parser(__doc__, rounds=1, seconds=0)
    options.add_argument("--services", type=int, default=10_000)
    options.add_argument("--nodes", type=int, default=100)
    options.add_argument("--connections", type=int, default=8)
    args = options.parse_args(arguments)
    durations: dict[str, list[float]] = {}
    private: dict[str, list[float]] = {}
    resident: dict[str, list[float]] = {}
    with makes(args) as builds, fleet(args) as agents:

        def measure(make: Make) -> None:
            (server,) = agents.cluster(make)
            cpu = server.cpu_s()
            seconds = register(server, args.services, args.nodes, args.connections)
            cpu = server.cpu_s() - cpu
            time.sleep(SETTLE_S)
            mib = private_mib(server)
            resident.setdefault(make.label, []).append(server.memory_kib() / 1024)
            status, body = server.request("GET", "/v1/catalog/services")
            assert status == 200 and len(json.loads(body)) == args.services + 1, (status, len(body))
            durations.setdefault(make.label, []).append(seconds)
            private.setdefault(make.label, []).append(mib)
            print(f"catalog {make.label:<8} registered in {seconds:6.1f} s, {cpu / args.services * 1e6:5.0f} us of "
                  f"CPU time each, private {mib:6.1f} MiB", flush=True)  # fmt: skip
            agents.stop(server)

        for number in range(args.rounds):
            for make in builds if number % 2 else reversed(builds):
                measure(make)
    limit = max([SECONDS_MAX, *(statistics.median(durations[CONSUL]),) * (CONSUL in durations)])
    our_seconds, memory = statistics.median(durations[OURS]), statistics.median(resident[OURS])
    within_limits = our_seconds <= limit and memory <= RESIDENT_MIB_MAX
    for label in durations:
        if label != OURS:
            time_ratio = our_seconds / statistics.median(durations[label])
            memory_ratio = statistics.median(private[OURS]) / statistics.median(private[label])
            print(f"catalog ours/{label}: time {time_ratio:.2f}, private memory {memory_ratio:.2f}")
    print(f"catalog: {our_seconds:.1f} s (limit {limit:.1f}), {memory:.1f} MiB resident "
          f"(limit {RESIDENT_MIB_MAX:.0f}): {'kept' if within_limits else 'missed'}")  # fmt: skip
    return int(not within_limits)

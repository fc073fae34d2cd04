"""Measure the time from registering a service on one client agent until it resolves in DNS on another.

    scripts/bench visibility [--rounds 3] [--services 40] [--against REV]

Each implementation runs a server and two client agents. A new service is registered through /v1/agent/service/register
on the first client, while the second client's DNS is queried every millisecond. The time runs from just before the
request until the first DNS answer with the service, so it includes a commit to the server's disk. The median must not
exceed 20 ms.
"""

from __future__ import annotations

import http.client
import json
import socket
import statistics
import struct
import time

from scripts.lib.bench.frame import CONSUL, HTTP_PORT, OURS, Busy, Make, Server, fleet, makes, parser, spread

DNS_PORT = 8600
LIMIT_S = 0.020
GIVE_UP_S = 10.0
PAUSE_S = 0.001
REPLY_S = 0.5


def question(number: int, name: str) -> bytes:
    """Build a DNS query for a service's addresses."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in f"{name}.service.consul".split("."))
    return struct.pack(">HHHHHH", number, 0x0100, 1, 0, 0, 0) + labels + b"\0" + struct.pack(">HH", 1, 1)


def visible_after(register: http.client.HTTPConnection, sock: socket.socket, name: str) -> float:
    """Register a service and return the seconds until it resolves in DNS. Raises TimeoutError."""
    body = json.dumps({"Name": name, "Port": 80})
    started_at = time.perf_counter()
    register.request("PUT", "/v1/agent/service/register", body)
    answer = register.getresponse()
    answer.read()
    assert answer.status == 200, answer.status
    number = 0
    while time.perf_counter() - started_at < GIVE_UP_S:
        number += 1
        sock.send(question(number, name))
        try:
            reply = sock.recv(4096)
        except TimeoutError:
            continue
        if struct.unpack_from(">H", reply)[0] == number and struct.unpack_from(">H", reply, 6)[0] > 0:
            return time.perf_counter() - started_at
        time.sleep(PAUSE_S)
    raise TimeoutError(f"{name} did not appear")


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn. Return 1 if pyconsul's median exceeds the limit."""
    options = parser(__doc__, rounds=3, seconds=0)
    options.add_argument("--services", type=int, default=40)
    args = options.parse_args(arguments)
    times_by_label: dict[str, list[list[float]]] = {}
    with makes(args) as builds, fleet(args) as agents:
        sets: list[tuple[Make, list[Server]]] = []
        for make in builds:
            (server,) = agents.cluster(make)
            sets.append((make, [server, agents.client(make, [server]), agents.client(make, [server])]))

        def measure(make: Make, members: list[Server], number: int) -> None:
            _, first, second = members
            register = http.client.HTTPConnection(first.address, HTTP_PORT, timeout=10)
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.settimeout(REPLY_S)
                sock.connect((second.address, DNS_PORT))
                times = [visible_after(register, sock, f"vis-{number}-{index}") for index in range(args.services)]
            register.close()
            if number:
                times_by_label.setdefault(make.label, []).append(sorted(times))

        busy, cpu_before = (
            Busy(),
            sum(member.cpu_s() for _, members in sets for member in members) + time.process_time(),
        )
        for number in range(args.rounds + 1):  # the first round is a warm-up
            for make, members in sets if number % 2 else sets[::-1]:
                measure(make, members, number)
        own_cpu_s = sum(member.cpu_s() for _, members in sets for member in members) + time.process_time() - cpu_before
        others_share = busy.others(own_cpu_s)
    for label, rounds in times_by_label.items():
        all_times, middles = (
            sorted(seconds for round_times in rounds for seconds in round_times),
            [statistics.median(round_times) * 1e3 for round_times in rounds],
        )
        print(f"visibility {label:<8} median {statistics.median(all_times) * 1e3:7.1f} ms (rounds "
              f"{spread(middles)}), p90 {all_times[len(all_times) * 9 // 10] * 1e3:.1f} "
              f"ms, worst {all_times[-1] * 1e3:.1f} ms of {len(all_times)}", flush=True)  # fmt: skip
    our_median = statistics.median(seconds for round_times in times_by_label[OURS] for seconds in round_times)
    if CONSUL in times_by_label:
        ratios = [
            statistics.median(a) / statistics.median(b)
            for a, b in zip(times_by_label[OURS], times_by_label[CONSUL], strict=True)
        ]
        print(f"visibility ours/consul: {spread(ratios)}")
    within_limit = our_median <= LIMIT_S
    print(f"visibility: limit {LIMIT_S * 1e3:.0f} ms {'kept' if within_limit else 'missed'}; others used "
          f"{others_share * 100:.0f}% of the machine")  # fmt: skip
    return int(not within_limit)

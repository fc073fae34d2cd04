"""Measure PUTs of 64-byte values from 32 concurrent writers, on one server and on three.

    scripts/bench kv [--servers 1 3] [--rounds 5] [--seconds 1] [--against REV]

`wrk -t1 -c32` cycles through 10,000 keys and sends all requests to the leader. The data directories are on disk. CPU
time is the total for all servers in the cluster.
"""

from __future__ import annotations

from scripts.lib.bench.frame import Load, fleet, makes, need, parser, wrk
from scripts.lib.bench.rounds import alternate, conclude
from scripts.lib.bench.ways import LEADER, datacenters

KEYS = 10_000
VALUE_BYTES = 64
SCRIPT = f"""
local body = string.rep("v", {VALUE_BYTES - 6})
local count = os.time() * 7919 % 1000000 -- vary values between rounds: rewriting a value changes no row
function request()
  count = count + 1
  return wrk.format("PUT", "/v1/kv/bench/" .. (count % {KEYS}), nil, body .. string.format("%06d", count % 1000000))
end
"""


def main(arguments: list[str]) -> int:
    """Run the benchmark for each cluster size."""
    options = parser(__doc__, rounds=5, seconds=1)
    options.add_argument("--servers", type=int, nargs="*", default=[1, 3])
    args = options.parse_args(arguments)
    need("wrk")
    results = []
    with makes(args) as builds:
        for count in args.servers:
            with fleet(args) as agents:
                clusters = datacenters(agents, builds, count)

                def measure(label: str, seconds: float, clusters=clusters) -> Load:
                    return clusters[label].measure(LEADER, lambda targets: wrk(targets, "/", seconds, script=SCRIPT))

                title = f"kv put, {count} server{'s' if count > 1 else ''}"
                results.append(alternate(title, list(clusters), args, measure))
    return conclude(results)

"""Measure a member's idle CPU use, memory and time per full packet in a simulated gossip pool of 1,000."""

from __future__ import annotations

from tests.support.gossip import measure

AGENTS = 1000


def main(arguments: list[str]) -> int:
    if arguments:
        raise SystemExit(__doc__)
    encoding_us, decoding_us = measure.packet_us()
    rows = [
        ("processor at rest, % of a core", measure.cpu_percent_at_rest(1, AGENTS, 20.0), measure.CPU_PERCENT_MAX),
        ("memory of a member, bytes", measure.bytes_per_member(AGENTS), measure.MEMBER_BYTES_MAX),
        ("a full packet encoded, us", encoding_us, measure.PACKET_US_MAX),
        ("a full packet decoded, us", decoding_us, measure.PACKET_US_MAX),
    ]
    for label, value, goal in rows:
        print(f"{label}: {value:.2f} (goal {goal:.2f})")
    return int(any(value > goal for _, value, goal in rows))

"""Malformed and mutated DNS messages get the recorded reaction, a lawful reply, or silence."""

import pytest

from conformance.dns import fuzz
from pyconsul_agent.interfaces.dns import server
from pyconsul_agent.interfaces.dns.config import DNSConfig
from tests.support.memory_net import run
from tests.support.tiers import fresh_seeds, in_full

CONFIGS = {
    "alone": DNSConfig(alt_domain="alt.consul."),
    "recursors": DNSConfig(recursors=(fuzz.RECURSOR,), recursor_timeout_s=0.5),
}


@pytest.mark.parametrize("name", fuzz.RECORDED)
def test_message_handling_matches_recording(name):
    assert run(fuzz.replay(name)) == []


@pytest.mark.parametrize("config", CONFIGS)
@pytest.mark.parametrize(
    ("seed", "count"), [pytest.param(7, 40_000, marks=pytest.mark.heavy), in_full(fresh_seeds(1)[0], 500_000)]
)
def test_mutated_messages_keep_invariants_and_leak_no_memory(seed, count, config, monkeypatch):
    monkeypatch.setattr(server, "QUERY_DEADLINE_S", 5.0)
    run_ = fuzz.Run(seed, fuzz.filled(), CONFIGS[config], fuzz.recorded_queries())
    growth_bytes = run(fuzz.mutate(run_, count))
    assert run_.problems == []
    assert run_.server._prepared.size <= 32 * 1024 * 1024
    assert growth_bytes <= fuzz.GROWTH_BYTES_MAX + run_.server._prepared.size

"""Places of a port, shared among addresses."""

from pyconsul_agent.budget.peer_quotas import HEAVY_PEER_SLOTS_MIN, PeerQuotas


def count_acquired(shares, address):
    return sum(shares.try_acquire(address) for _ in range(1000))


def test_reserve_is_kept_for_new_addresses():
    shares = PeerQuotas(128)
    assert [count_acquired(shares, address) for address in "abcdef"] == [
        112,
        HEAVY_PEER_SLOTS_MIN,
        HEAVY_PEER_SLOTS_MIN,
        HEAVY_PEER_SLOTS_MIN,
        HEAVY_PEER_SLOTS_MIN,
        0,
    ]
    shares.release("b")
    assert (count_acquired(shares, "a"), count_acquired(shares, "f"), shares.total) == (0, 1, 128)


def test_per_address_limit_is_enforced_and_slots_released():
    shares = PeerQuotas(128, 3)
    assert count_acquired(shares, "a") == 3
    for _ in range(3):
        shares.release("a")
    assert (shares.total, count_acquired(shares, "a")) == (0, 3)

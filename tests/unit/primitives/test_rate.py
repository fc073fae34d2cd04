"""The token bucket's overdraft, refund and waiting time."""

from math import inf

from pyconsul_agent.primitives.rate import TokenBucket


def test_overdrawn_bucket_reports_wait_time():
    bucket = TokenBucket(rate=10, burst=5, now=0)
    bucket.spend(25, now=0)
    assert (bucket.is_overdrawn, bucket.wait_s()) == (True, 2.0)
    assert (bucket.take(now=2.0), bucket.take(now=2.1)) == (False, True)


def test_refund_is_capped_at_burst_size():
    bucket = TokenBucket(rate=0, burst=2, now=0)
    bucket.refund(10)
    assert [bucket.take(now=0) for _ in range(3)] == [True, True, False]
    assert bucket.wait_s(1) == inf


def test_infinite_rate_never_limits():
    bucket = TokenBucket(rate=inf, burst=0, now=0)
    bucket.spend(5, now=0)
    assert (bucket.take(now=0), bucket.is_overdrawn, bucket.wait_s(1)) == (True, False, 0.0)

"""The waits that the other tests rely on: they return early, and a timeout fails with what was last seen."""

import asyncio
from functools import partial

import pytest

from tests.support.loops import run_async, run_sim
from tests.support.waiting import TimedOut, eventually, holds_within, holds_within_async, wait_for, wait_for_value


def results(*values):
    """Return a condition that returns or raises these values in turn, and then repeats the last one."""
    remaining = list(values)

    def look():
        value = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if isinstance(value, Exception):
            raise value
        return value

    return look


def simulate(wait):
    """Await a coroutine in virtual time, and return its result or TimedOut, and the seconds that it took."""

    async def scenario(world):
        started_at = world.loop.time()
        try:
            outcome = await wait
        except TimedOut as error:
            outcome = error
        return outcome, world.loop.time() - started_at

    return run_sim(1, scenario)


def test_wait_for_returns_first_true_result():
    assert wait_for(results(None, ConnectionRefusedError(), "up", "later"), every_s=0.001) == "up"


@pytest.mark.parametrize("last", [[], ConnectionRefusedError("no agent")])
def test_timeout_reports_last_result_or_exception(last):
    with pytest.raises(AssertionError) as caught:
        wait_for(results(last), "a leader", timeout_s=0.01, every_s=0.001)
    assert str(caught.value).startswith(f"a leader: not within 0.01 s, last: {last!r}\n")


def test_timeout_shows_source_of_condition():
    members = ["a"]
    with pytest.raises(TimedOut, match=r"test_waiting\.py:\d+: .*len\(members\) == count"):
        wait_for(partial(lambda count: len(members) == count, 3), timeout_s=0)


def test_timeout_raises_chosen_error_with_detail():
    with pytest.raises(OSError, match="last: the log"):
        wait_for(bool, timeout_s=0, detail=lambda: "the log", error=OSError)


def test_exception_that_is_not_tolerated_propagates():
    with pytest.raises(TypeError):
        wait_for(results(TypeError(), True))
    with pytest.raises(KeyError):
        wait_for(results(KeyError(), True), tolerate=())


def test_wait_for_value_accepts_false_value():
    wait_for_value(results(OSError(), 0), 0, "no members")


def test_wait_for_value_reports_last_polled_value():
    with pytest.raises(TimedOut, match="members: not within 0 s, last: 2 is not 3"):
        wait_for_value(results(2, 3), 3, "members", timeout_s=0)


def test_holds_within_returns_outcome():
    assert holds_within(results(None, "up"), 60, every_s=0.001) is True
    assert holds_within(results(None), 0) is False
    assert simulate(holds_within_async(results(None, "up"), 60))[0] is True
    assert simulate(holds_within_async(results(None), 60))[0] is False


def test_eventually_polls_quickly_at_first():
    outcome, took_s = simulate(eventually(results(None, None, "up")))
    assert outcome == "up"
    assert took_s < 0.05


def test_eventually_times_out_in_virtual_time():
    outcome, took_s = simulate(eventually(results(None, []), "a leader", timeout_s=60))
    assert str(outcome).startswith("a leader: not within 60 s, last: []\n")
    assert 60 <= took_s < 60.3


def test_eventually_awaits_condition_and_detail():
    wait = eventually(partial(asyncio.sleep, 1, False), timeout_s=5, detail=partial(asyncio.sleep, 1, "the log"))
    outcome, _ = simulate(wait)
    assert "last: the log" in str(outcome)
    assert run_async(eventually(partial(asyncio.sleep, 0, "up"))) == "up"


def test_eventually_cancels_poll_that_hangs():
    outcome, took_s = simulate(eventually(partial(asyncio.sleep, 3600, True), timeout_s=5))
    assert "did not return" in str(outcome)
    assert 5 <= took_s < 5.3


def test_eventually_propagates_timeout_error_of_condition():
    async def look():
        raise TimeoutError("the request")

    with pytest.raises(TimeoutError, match="the request"):
        run_async(eventually(look))

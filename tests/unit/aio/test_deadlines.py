"""Many deadlines on one timer, in virtual time."""

import asyncio
from itertools import pairwise

from pyconsul_agent.aio.deadlines import DISTANT_DEADLINE_S, DISTANT_SPACING_TICKS, RESOLUTION_S, Deadlines
from tests.unit.server.blocking_support import run


class Item:
    def __init__(self, fired, name, on_fire=lambda: None):
        self.told, self.name, self.then = fired, name, on_fire

    def on_deadline(self):
        self.told.append((self.name, asyncio.get_running_loop().time()))
        self.then()


def test_deadline_fires_within_one_granularity_step():
    async def scenario():
        deadlines, fired = Deadlines(), []
        for deadline in (7.03, 0.5, 3.0, 0.51):
            deadlines.add(Item(fired, deadline), deadline)
        await asyncio.sleep(10)
        return fired, len(deadlines)

    fired, left = run(scenario())
    assert [name for name, _ in fired] == [0.5, 0.51, 3.0, 7.03] and left == 0
    assert all(0 <= fired_at - name <= RESOLUTION_S for name, fired_at in fired)


def test_distant_deadlines_are_coalesced_within_one_second():
    async def scenario():
        deadlines, fired = Deadlines(), []
        instants = {
            deadlines.add(Item(fired, 600 + offset_ms / 1000), 600 + offset_ms / 1000) for offset_ms in range(1000)
        }
        await asyncio.sleep(700)
        return fired, instants

    fired, instants = run(scenario())
    assert len(fired) == 1000 and len(instants) <= 2
    assert all(0 <= fired_at - name <= (DISTANT_SPACING_TICKS + 1) * RESOLUTION_S for name, fired_at in fired)


def test_earlier_deadline_is_not_delayed_by_existing_ones():
    async def scenario():
        deadlines, fired = Deadlines(), []
        deadlines.add(Item(fired, "far"), DISTANT_DEADLINE_S * 3)
        await asyncio.sleep(1)
        deadlines.add(Item(fired, "near"), 2.0)
        await asyncio.sleep(3)
        return fired

    ((name, fired_at),) = run(scenario())
    assert name == "near" and 2.0 <= fired_at <= 2.0 + RESOLUTION_S


def test_removed_deadline_never_fires():
    async def scenario():
        deadlines, fired = Deadlines(), []
        second = Item(fired, "second")
        deadlines.add(Item(fired, "first", lambda: deadlines.remove(second, instant)), 1.0)
        instant = deadlines.add(second, 1.0)
        removed = Item(fired, "gone")
        deadlines.remove(removed, deadlines.add(removed, 1.0))
        await asyncio.sleep(3)
        deadlines.remove(second, instant)
        return [name for name, _ in fired], len(deadlines)

    assert run(scenario()) == (["first"], 0)


def test_callback_removing_last_deadline_leaves_no_state():
    async def scenario():
        deadlines, fired = Deadlines(), []
        last = Item(fired, "last")
        deadlines.add(Item(fired, "first", lambda: deadlines.remove(last, instant)), 1.0)
        instant = deadlines.add(last, 5.0)
        await asyncio.sleep(2)
        sizes = len(deadlines), len(deadlines._order)
        deadlines.add(Item(fired, "again"), 3.0)
        await asyncio.sleep(5)
        return sizes, [name for name, _ in fired]

    assert run(scenario()) == ((0, 0), ["first", "again"])


def test_callback_can_reschedule():
    async def scenario():
        deadlines, fired = Deadlines(), []

        def again():
            if len(fired) < 3:
                deadlines.add(item, asyncio.get_running_loop().time() + 1.0)

        item = Item(fired, "x", again)
        deadlines.add(item, 1.0)
        await asyncio.sleep(10)
        return [round(fired_at) for _, fired_at in fired]

    assert run(scenario()) == [1, 2, 3]


def test_rescheduling_past_deadline_fires_on_next_step():
    async def scenario():
        deadlines, fired = Deadlines(), []

        def again():
            if len(fired) < 100:
                deadlines.add(item, 1.0)

        item = Item(fired, "x", again)
        deadlines.add(item, 1.0)
        await asyncio.sleep(1.0 + 10 * RESOLUTION_S)
        return [fired_at for _, fired_at in fired]

    times = run(scenario())
    assert 9 <= len(times) <= 10 and all(after - before >= RESOLUTION_S for before, after in pairwise(times))


def test_callback_error_does_not_block_others():
    async def scenario():
        deadlines, fired, errors = Deadlines(), [], []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))

        def fail():
            raise LookupError("of its own")

        deadlines.add(Item(fired, "first", fail), 1.0)
        deadlines.add(Item(fired, "second"), 1.0)
        deadlines.add(Item(fired, "third"), 2.0)
        await asyncio.sleep(3)
        return [name for name, _ in fired], [repr(error) for error in errors], len(deadlines)

    assert run(scenario()) == (["first", "second", "third"], ["LookupError('of its own')"], 0)


def test_cancelled_deadlines_do_not_grow_table():
    async def scenario():
        deadlines = Deadlines()
        stays = Item([], "stays")
        instant = deadlines.add(stays, 650)
        for number in range(10_000):
            item = Item([], number)
            deadlines.remove(item, deadlines.add(item, 600 + number % 40))
        sizes = [len(deadlines), len(deadlines._waiters_by_tick)]
        deadlines.remove(stays, instant)
        return sizes, len(deadlines), len(deadlines._waiters_by_tick), len(deadlines._order)

    assert run(scenario()) == ([1, 41], 0, 0, 0)


def test_no_timer_without_deadlines():
    async def scenario():
        deadlines, loop = Deadlines(), asyncio.get_running_loop()
        pending = [len([timer for timer in loop._scheduled if not timer.cancelled()])]
        item = Item([], "x")
        for change in (lambda: deadlines.add(item, 5.0), lambda: deadlines.remove(item, int(5.0 / RESOLUTION_S) + 1)):
            change()
            pending.append(len([timer for timer in loop._scheduled if not timer.cancelled()]))
        return pending

    assert run(scenario()) == [0, 1, 0]


def test_deadline_added_after_table_empties_fires():
    async def scenario():
        deadlines, fired = Deadlines(), []
        first = Item(fired, "first")
        deadlines.remove(first, deadlines.add(first, 5.0))
        deadlines.add(Item(fired, "second"), 7.0)
        deadlines.add(Item(fired, "third"), 5.0)
        await asyncio.sleep(10)
        return [name for name, _ in fired], len(deadlines)

    assert run(scenario()) == (["third", "second"], 0)

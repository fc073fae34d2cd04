"""Many deadlines on one timer, in virtual time."""

import asyncio
from itertools import pairwise

from pyconsul_agent.env.deadlines import DISTANT_DEADLINE_S, DISTANT_SPACING, RESOLUTION_S, Deadlines
from tests.unit.server.blocking_support import run


class Item:
    def __init__(self, told, name, then=lambda: None):
        self.told, self.name, self.then = told, name, then

    def on_deadline(self):
        self.told.append((self.name, asyncio.get_running_loop().time()))
        self.then()


def test_deadline_fires_within_one_granularity_step():
    async def scenario():
        deadlines, told = Deadlines(), []
        for when in (7.03, 0.5, 3.0, 0.51):
            deadlines.add(Item(told, when), when)
        await asyncio.sleep(10)
        return told, len(deadlines)

    told, left = run(scenario())
    assert [name for name, _ in told] == [0.5, 0.51, 3.0, 7.03] and left == 0
    assert all(0 <= at - name <= RESOLUTION_S for name, at in told)


def test_distant_deadlines_are_coalesced_within_one_second():
    async def scenario():
        deadlines, told = Deadlines(), []
        instants = {deadlines.add(Item(told, 600 + each / 1000), 600 + each / 1000) for each in range(1000)}
        await asyncio.sleep(700)
        return told, instants

    told, instants = run(scenario())
    assert len(told) == 1000 and len(instants) <= 2
    assert all(0 <= at - name <= (DISTANT_SPACING + 1) * RESOLUTION_S for name, at in told)


def test_earlier_deadline_is_not_delayed_by_existing_ones():
    async def scenario():
        deadlines, told = Deadlines(), []
        deadlines.add(Item(told, "far"), DISTANT_DEADLINE_S * 3)
        await asyncio.sleep(1)
        deadlines.add(Item(told, "near"), 2.0)
        await asyncio.sleep(3)
        return told

    ((name, at),) = run(scenario())
    assert name == "near" and 2.0 <= at <= 2.0 + RESOLUTION_S


def test_removed_deadline_never_fires():
    async def scenario():
        deadlines, told = Deadlines(), []
        second = Item(told, "second")
        deadlines.add(Item(told, "first", lambda: deadlines.remove(second, instant)), 1.0)
        instant = deadlines.add(second, 1.0)
        gone = Item(told, "gone")
        deadlines.remove(gone, deadlines.add(gone, 1.0))
        await asyncio.sleep(3)
        deadlines.remove(second, instant)
        return [name for name, _ in told], len(deadlines)

    assert run(scenario()) == (["first"], 0)


def test_callback_removing_last_deadline_leaves_no_state():
    async def scenario():
        deadlines, told = Deadlines(), []
        last = Item(told, "last")
        deadlines.add(Item(told, "first", lambda: deadlines.remove(last, instant)), 1.0)
        instant = deadlines.add(last, 5.0)
        await asyncio.sleep(2)
        seen = len(deadlines), len(deadlines._order)
        deadlines.add(Item(told, "again"), 3.0)
        await asyncio.sleep(5)
        return seen, [name for name, _ in told]

    assert run(scenario()) == ((0, 0), ["first", "again"])


def test_callback_can_reschedule():
    async def scenario():
        deadlines, told = Deadlines(), []

        def again():
            if len(told) < 3:
                deadlines.add(item, asyncio.get_running_loop().time() + 1.0)

        item = Item(told, "x", again)
        deadlines.add(item, 1.0)
        await asyncio.sleep(10)
        return [round(at) for _, at in told]

    assert run(scenario()) == [1, 2, 3]


def test_rescheduling_past_deadline_fires_on_next_step():
    async def scenario():
        deadlines, told = Deadlines(), []

        def again():
            if len(told) < 100:
                deadlines.add(item, 1.0)

        item = Item(told, "x", again)
        deadlines.add(item, 1.0)
        await asyncio.sleep(1.0 + 10 * RESOLUTION_S)
        return [at for _, at in told]

    times = run(scenario())
    assert 9 <= len(times) <= 10 and all(after - before >= RESOLUTION_S for before, after in pairwise(times))


def test_callback_error_does_not_block_others():
    async def scenario():
        deadlines, told, errors = Deadlines(), [], []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))

        def fail():
            raise LookupError("of its own")

        deadlines.add(Item(told, "first", fail), 1.0)
        deadlines.add(Item(told, "second"), 1.0)
        deadlines.add(Item(told, "third"), 2.0)
        await asyncio.sleep(3)
        return [name for name, _ in told], [repr(error) for error in errors], len(deadlines)

    assert run(scenario()) == (["first", "second", "third"], ["LookupError('of its own')"], 0)


def test_cancelled_deadlines_do_not_grow_table():
    async def scenario():
        deadlines = Deadlines()
        stays = Item([], "stays")
        instant = deadlines.add(stays, 650)
        for number in range(10_000):
            item = Item([], number)
            deadlines.remove(item, deadlines.add(item, 600 + number % 40))
        seen = [len(deadlines), len(deadlines._instants)]
        deadlines.remove(stays, instant)
        return seen, len(deadlines), len(deadlines._instants), len(deadlines._order)

    assert run(scenario()) == ([1, 41], 0, 0, 0)


def test_no_timer_without_deadlines():
    async def scenario():
        deadlines, loop = Deadlines(), asyncio.get_running_loop()
        pending = [len([each for each in loop._scheduled if not each.cancelled()])]
        item = Item([], "x")
        for change in (lambda: deadlines.add(item, 5.0), lambda: deadlines.remove(item, int(5.0 / RESOLUTION_S) + 1)):
            change()
            pending.append(len([each for each in loop._scheduled if not each.cancelled()]))
        return pending

    assert run(scenario()) == [0, 1, 0]


def test_deadline_added_after_table_empties_fires():
    async def scenario():
        deadlines, told = Deadlines(), []
        first = Item(told, "first")
        deadlines.remove(first, deadlines.add(first, 5.0))
        deadlines.add(Item(told, "second"), 7.0)
        deadlines.add(Item(told, "third"), 5.0)
        await asyncio.sleep(10)
        return [name for name, _ in told], len(deadlines)

    assert run(scenario()) == (["third", "second"], 0)

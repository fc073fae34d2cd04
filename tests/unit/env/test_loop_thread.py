"""Calls from one event loop into another that runs in its own thread."""

import asyncio
import threading
from contextlib import closing

from pyconsul_agent.env.embedded.loop_thread import LoopThread
from tests.support.waiting import PATIENCE_S


async def test_call_lets_other_tasks_run_even_if_the_thread_finishes_first(monkeypatch):
    has_finished, events = threading.Event(), []

    async def work():
        asyncio.current_task().add_done_callback(lambda _: has_finished.set())
        return "answer"

    with closing(LoopThread("quick")) as thread, monkeypatch.context() as patch:
        schedule = thread.loop.call_soon_threadsafe

        def schedule_and_wait(callback):
            schedule(callback)
            assert has_finished.wait(PATIENCE_S)

        patch.setattr(thread.loop, "call_soon_threadsafe", schedule_and_wait)
        asyncio.get_running_loop().call_soon(events.append, "other task")
        events.append(await thread.call(work()))
    assert events == ["other task", "answer"]

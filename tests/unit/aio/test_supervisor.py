"""The three outcomes of a failing task, and how its error is logged."""

import asyncio
import importlib.util
import json
from itertools import pairwise

import pytest

from pyconsul_agent.aio import inline
from pyconsul_agent.aio.defects import REQUEST_MODULES, count_callback_failure, log_defect, log_failure, log_loop_error
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.errors import NoLeader
from pyconsul_agent.interfaces.http.server.response_batch import ResponseBatch
from pyconsul_agent.runtime.rpc.served_streams import ServedSession
from pyconsul_agent.telemetry.logging import LogStream
from tests.support.loops import run_async, run_sim
from tests.support.waiting import eventually


class Bench:
    """A log, and work that raises `error` after `run_s`, or runs forever without one."""

    def __init__(self, now=lambda: 0.0, log_format="modern"):
        self.now = now
        self.lines = []
        self.log = LogStream(write=self.lines.append, wall_ns=lambda: int(now() * 1e9), format=log_format).logger()
        self.tasks = TaskOwner(self.log)
        self.starts = []
        self.error = KeyError
        self.run_s = 0

    async def work(self):
        self.starts.append(self.now())
        await asyncio.sleep(self.run_s)
        if self.error is not None:
            raise self.error
        await asyncio.Event().wait()

    @property
    def failing(self):
        return self.log.defects.failing_kinds(is_monitoring=False)


def run(scenario):
    async def whole(world):
        bench = Bench(world.loop.time)
        await scenario(bench)
        await bench.tasks.close()
        assert bench.failing == ()

    run_sim(1, whole)


@pytest.mark.parametrize("error", [KeyError, MemoryError, NoLeader, asyncio.CancelledError])
def test_lasting_work_runs_again_after_a_bounded_backoff(error):
    async def scenario(bench):
        bench.error = error
        bench.tasks.keep_running(bench.work, "check", name="check web")
        await asyncio.sleep(1)
        assert bench.failing == ()
        await asyncio.sleep(69)
        assert [round(b - a, 1) for a, b in pairwise(bench.starts)] == [0.5, 1, 2, 4, 8, 10, 10, 10, 10, 10]
        assert bench.failing == ("check",)
        first, second = [line for line in bench.lines if "Traceback" in line]
        assert 'task="check web"' in first
        assert "count=10" in second
        bench.error = None
        await asyncio.sleep(40)
        assert bench.failing == ()

    run(scenario)


@pytest.mark.parametrize(("run_s", "failing"), [(300, ("sync",)), (3600, ())])
def test_slow_work_keeps_failing_unless_its_failures_are_rare(run_s, failing):
    async def scenario(bench):
        bench.run_s = run_s
        bench.tasks.keep_running(bench.work, "sync")
        await asyncio.sleep(3 * run_s)
        for _ in range(100):
            await asyncio.sleep(10)
            assert bench.failing == failing

    run(scenario)


def test_expected_errors_of_a_duty_do_not_count():
    async def scenario(bench):
        errors = []
        bench.error = NoLeader
        bench.tasks.keep_running_task(bench.work, "duty", on_expected_error=errors.append)
        await asyncio.sleep(21)
        assert (len(errors), bench.failing, bench.lines) == (5, (), [])

    run(scenario)


def test_work_does_not_run_again_after_a_return_or_a_hidden_cancellation():
    async def scenario(bench):
        async def fail_in_cleanup():
            try:
                await bench.work()
            finally:
                raise OSError("closed twice")

        bench.error = None
        bench.tasks.keep_running(lambda: asyncio.sleep(0), "join")
        task = bench.tasks.keep_running_task(fail_in_cleanup, "check")
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.sleep(60)
        assert (len(bench.starts), len(bench.tasks)) == (1, 0)

    run(scenario)


def test_failing_work_gets_a_last_run_and_does_not_delay_the_stop():
    async def scenario(bench):
        bench.tasks.keep_running(bench.work, "journal")
        await asyncio.sleep(20)
        stopped_at = bench.now()
        await bench.tasks.finish()
        assert bench.starts[-1] == bench.now() == stopped_at

    run(scenario)


def test_vital_work_stops_the_agent_and_a_one_time_task_ends():
    async def scenario(bench):
        errors = []
        bench.tasks.start_vital(bench.work, "raft", errors.append)
        bench.tasks.start(bench.work(), "request")
        await asyncio.sleep(60)
        assert (len(bench.starts), len(errors), len(bench.tasks)) == (2, 1, 0)
        (line,) = bench.lines
        assert "task=request" in line

    run(scenario)


def raise_with_cause(secret):
    try:
        return len(secret) / 0
    except ZeroDivisionError as error:
        raise ValueError("two\nlines") from error


@pytest.mark.parametrize("log_format", ["modern", "classic", "json"])
def test_defect_is_one_line_with_groups_and_causes_but_without_values(log_format):
    bench = Bench(log_format=log_format)
    with pytest.raises(ValueError, match="two") as caught:
        raise_with_cause("hunter2")
    log_defect(bench.log, "task failed", ExceptionGroup("tasks", [caught.value, KeyError("other")]))
    (line,) = "".join(bench.lines).splitlines()
    place = f"test_supervisor.py:{raise_with_cause.__code__.co_firstlineno + 2} in raise_with_cause"
    for text in ("ValueError: two lines", "caused by ZeroDivisionError", "KeyError: 'other'", place):
        assert text in (json.loads(line)["stack"] if log_format == "json" else line)
    assert "hunter2" not in line


def test_expected_error_has_no_traceback():
    bench = Bench()
    log_failure(bench.log, "Request failed", NoLeader())
    assert bench.lines[0].endswith('Request failed: error="NoLeader: No cluster leader"\n')


def test_event_loop_reports_bugs_without_arguments_and_no_abandoned_handshake():
    async def scenario(bench):
        future = asyncio.get_running_loop().create_future()
        log_loop_error(bench.log, {"message": "never retrieved", "exception": ConnectionResetError(), "future": future})
        log_loop_error(bench.log, {"message": "Exception in callback send('hunter2')", "exception": KeyError()})
        (line,) = bench.lines
        assert "Traceback" in line
        assert "hunter2" not in line

    run(scenario)


@pytest.mark.parametrize(("interval_s", "recovery_s"), [(1, 30), (60, 180), (500, 600)])
def test_callback_keeps_failing_from_its_third_failure_until_it_has_recovered(interval_s, recovery_s):
    async def scenario(bench):
        for failing in ((), (), ("gossip",), ("gossip",)):
            await asyncio.sleep(interval_s)
            for _ in range(5):  # a burst counts once
                count_callback_failure(bench.log, "gossip timer", "gossip")
            assert bench.failing == failing
        assert bench.log.defects.failing_kinds(is_monitoring=True) == ()
        assert len(bench.lines) == 1
        await asyncio.sleep(recovery_s - 1)
        assert bench.failing == ("gossip",)
        await asyncio.sleep(2)
        assert bench.failing == ()
        count_callback_failure(bench.log, "gossip timer", "gossip")

    run(scenario)


def test_single_failures_of_different_callbacks_do_not_add_up():
    async def scenario(bench):
        for name in "abcd":
            await asyncio.sleep(1)
            count_callback_failure(bench.log, name, "timer")
        assert bench.failing == ()

    run(scenario)


async def failing_request():
    raise KeyError


@pytest.mark.parametrize("uvloop", [False, True])
@pytest.mark.parametrize(
    ("schedule", "failing"),
    [
        (lambda loop: loop.call_later(0.001, TaskOwner.__len__, None), ("timer",)),
        (lambda loop: loop.call_soon(TaskOwner.__len__, None), ("callback",)),
        (lambda loop: inline.start(loop, failing_request()), ()),
        (lambda loop: loop.call_soon(ResponseBatch._send, None), ()),
        (lambda loop: loop.call_soon(ServedSession._admit_queued, None), ()),
    ],
    ids=["timer", "callback", "request", "HTTP callback", "RPC callback"],
)
def test_errors_that_reach_the_event_loop_count_unless_callers_can_repeat_them(schedule, failing, uvloop):
    errors = []
    bench = Bench(lambda: len(errors))

    def handle(loop, context):
        errors.append(context)
        log_loop_error(bench.log, context)

    async def scenario():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(handle)
        for _ in range(3):
            schedule(loop)
        await eventually(lambda: len(errors) == 3, "three errors", every_s=0.001)

    run_async(scenario(), uvloop=uvloop)
    assert bench.failing == failing


def test_modules_that_handle_requests_exist():
    for name in REQUEST_MODULES:
        assert importlib.util.find_spec(f"pyconsul_agent.{name.rstrip('.')}"), name


def test_work_runs_again_if_the_report_of_its_failures_fails_too():
    async def scenario(bench):
        bench.tasks.keep_running(bench.work, "check", on_keeps_failing=lambda: 1 / 0)
        await asyncio.sleep(30)
        assert len(bench.starts) == 7

    run(scenario)

"""Checks and handlers whose programs survive SIGKILL. Here, the signal is withheld from them."""

import asyncio
import os
import signal
import subprocess
import sys

import pytest

from pyconsul_agent.agent.checks.programs import SURVIVOR_NOTE
from pyconsul_agent.agent.checks.runners import Result, create_probe
from pyconsul_agent.env import process_groups, real_process
from pyconsul_agent.env.base import ProcessResult
from pyconsul_agent.env.real import real_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType
from tests.support.checks import make_tools
from tests.support.loops import run_async
from tests.support.platforms import needs_proc
from tests.support.processes import is_running
from tests.support.waiting import eventually, wait_for
from tests.unit.app import reload_support

TIMED_OUT = "Timed out (50ms) running check"
SURVIVED = Result("critical", f"{TIMED_OUT}\n\n{SURVIVOR_NOTE}", at_once=True)


@pytest.fixture
def spared_groups(monkeypatch):
    """The process groups that should have been killed."""
    groups = []
    monkeypatch.setattr(real_process, "kill_group", groups.append)
    monkeypatch.setattr(real_process, "KILL_WAIT_S", 0.05)
    yield groups
    for group in groups:
        process_groups.kill_group(group)


def probe_of(tools, *, timeout_s=0.05, **fields):
    return create_probe(CheckType(check_id="disk", timeout=duration(timeout_s), **fields), tools, 4096)


async def end_group(group):
    """Kill a group, and wait until the agent has reaped its leader."""
    os.killpg(group, signal.SIGKILL)
    await eventually(lambda: not os.path.exists(f"/proc/{group}"), "the leader is reaped")
    await eventually(lambda: not process_groups.has_live_members(group), "the group has ended")


async def run_once_started(probe, pid_file):
    """Return the result of a run, and the ID that its script has saved. The timeout cannot fire before that."""
    run = asyncio.create_task(probe())
    await asyncio.sleep(0)
    pid = wait_for(lambda: int(pid_file.read_text()))
    return await run, pid


@needs_proc
@pytest.mark.parametrize("uvloop", [False, True])
def test_surviving_script_times_out_and_blocks_the_next_run_until_it_ends(spared_groups, uvloop, tmp_path):
    arguments = ("sh", "-c", f"test -e {tmp_path}/fixed || exec sleep 600")

    async def scenario():
        tools = make_tools(real_env())
        assert await probe_of(tools, script_args=arguments)() == SURVIVED
        assert await probe_of(tools, script_args=arguments)() == SURVIVED
        (group,) = spared_groups
        assert (await probe_of(tools, script_args=("true",), timeout_s=60)()).status == "passing"
        (tmp_path / "fixed").touch()
        await end_group(group)
        assert (await probe_of(tools, script_args=arguments, timeout_s=60)()).status == "passing"

    run_async(scenario(), uvloop=uvloop)


@needs_proc
def test_surviving_python_check_times_out(spared_groups):
    async def scenario():
        probe = probe_of(make_tools(real_env()), python="signal:pause")
        assert [await probe(), await probe()] == [SURVIVED, SURVIVED]
        (group,) = spared_groups
        await end_group(group)

    run_async(scenario())


@pytest.fixture
def spared_descendants(spared_groups, monkeypatch):
    def kill_only_leader(group):
        spared_groups.append(group)
        os.kill(group, signal.SIGKILL)

    monkeypatch.setattr(real_process, "kill_group", kill_only_leader)
    return spared_groups


@needs_proc
def test_surviving_descendant_blocks_the_next_run_only_while_the_output_is_open(spared_descendants, tmp_path):
    pid_file = tmp_path / "pid"
    silent_survivor = "sleep 600 >/dev/null 2>&1"
    arguments = ("sh", "-c", f"test -e {pid_file} && exit; {silent_survivor} & sleep 600 & echo $! > {pid_file}; wait")

    async def scenario():
        tools = make_tools(real_env())
        probe = probe_of(tools, script_args=arguments)
        result, pid = await run_once_started(probe, pid_file)
        assert [result, await probe()] == [SURVIVED, SURVIVED]
        os.kill(pid, signal.SIGKILL)
        await eventually(lambda: not is_running(pid), "the process with the output has ended")
        assert (await probe_of(tools, script_args=arguments, timeout_s=60)()).status == "passing"
        assert process_groups.has_live_members(*spared_descendants)

    run_async(scenario())


@needs_proc
def test_program_in_a_group_of_its_own_does_not_pile_up(tmp_path):
    pid_file = tmp_path / "pid"
    script = f"timeout 600 sh -c 'echo $$ >> {pid_file}; exec sleep 600' || exit 2"

    async def scenario():
        tools = make_tools(real_env())
        probe = probe_of(tools, script_args=("sh", "-c", script))
        result, pid = await run_once_started(probe, pid_file)
        try:
            assert [result, await probe(), pid_file.read_text()] == [SURVIVED, SURVIVED, f"{pid}\n"]
        finally:
            os.killpg(os.getpgid(pid), signal.SIGKILL)

    run_async(scenario())


@needs_proc
@pytest.mark.parametrize("ending", ["exit", "exec sleep 600"])
def test_daemon_that_a_script_leaves_behind_blocks_nothing(ending, tmp_path):
    pid_file = tmp_path / "pid"
    daemon = f"setsid sh -c 'echo $$ > {pid_file}; exec sleep 600'"
    arguments = ("sh", "-c", f"test -e {pid_file} && exit; {daemon} & {ending}")

    async def scenario():
        tools = make_tools(real_env())
        result, pid = await run_once_started(probe_of(tools, script_args=arguments), pid_file)
        try:
            assert result == Result("critical", TIMED_OUT, at_once=True)
            assert (await probe_of(tools, script_args=arguments, timeout_s=60)()).status == "passing"
            assert is_running(pid)
        finally:
            os.kill(pid, signal.SIGKILL)

    run_async(scenario())


@needs_proc
def test_unkillable_daemon_of_a_script_that_has_exited_blocks_nothing(spared_groups, tmp_path):
    pid_file = tmp_path / "pid"
    arguments = ("sh", "-c", f"test -e {pid_file} && exit; sleep 600 & echo $$ > {pid_file}")

    async def scenario():
        tools = make_tools(real_env())
        run = asyncio.create_task(probe_of(tools, script_args=arguments)())
        await asyncio.sleep(0)
        wait_for(lambda: not is_running(int(pid_file.read_text())))  # holds the loop, and with it the timeout
        assert await run == Result("critical", TIMED_OUT, at_once=True)
        assert (await probe_of(tools, script_args=arguments, timeout_s=60)()).status == "passing"

    run_async(scenario())


@needs_proc
def test_surviving_handler_delays_neither_a_stop_nor_the_next_handler(spared_groups):
    async def scenario():
        process = real_env().process
        for _ in range(2):
            run = asyncio.create_task(process.run(["sleep", "600"], timeout_s=600, output_bytes_max=1))
            await asyncio.sleep(0)
            run.cancel()
            await asyncio.wait([run])
        assert [is_running(group) for group in spared_groups] == [True, True]
        for group in spared_groups:
            await end_group(group)

    run_async(scenario())


@needs_proc
def test_zombie_is_no_survivor():
    with subprocess.Popen(["sleep", "600"], process_group=0) as leader:
        member = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, process_group=leader.pid)
        leader.kill()
    with member:
        assert process_groups.has_live_members(leader.pid)
        member.kill()
        os.waitid(os.P_PID, member.pid, os.WEXITED | os.WNOWAIT)
        assert not process_groups.has_live_members(leader.pid)


class HungPrograms:
    """A `Process` whose programs hang, and survive their kill, until `is_hung` is cleared."""

    def __init__(self):
        self.is_hung = True
        self.count = 0

    async def run(self, arguments, *, timeout_s, on_kill, **_):
        self.count += 1
        if not self.is_hung:
            return ProcessResult(0, b"", truncated=False)
        try:
            await asyncio.sleep(timeout_s)
        finally:
            on_kill(lambda: self.is_hung)
        return ProcessResult(-1, b"", truncated=False, timed_out=True, has_survivors=True)


def config_with(**fields):
    check = {"id": "disk", "name": "disk", "interval": "2s", "timeout": "10s", "status": "passing", **fields}
    return reload_support.make_config(enable_local_script_checks=True, checks=[check])


@pytest.mark.parametrize("kind", [{"args": ["ls"]}, {"python": "os:sync"}, {"os_service": "nfs"}], ids=str)
def test_reloads_start_no_second_copy_and_do_not_postpone_the_timeout(kind):
    async def scenario(harness):
        programs = HungPrograms()
        harness.env.process.run = programs.run
        statuses = []
        for number in range(8):
            harness.write(config_with(**kind, notes=str(number)))
            await harness.agent.reload()
            await asyncio.sleep(3)
            statuses.append(harness.agent.state.check("disk").status)
        assert statuses == 3 * ["passing"] + 5 * ["critical"]
        assert SURVIVOR_NOTE in harness.agent.state.check("disk").output
        assert programs.count == 1
        programs.is_hung = False
        await asyncio.sleep(2.5)
        assert harness.agent.state.check("disk").status == "passing"

    reload_support.run(scenario, reload_support.make_config(enable_local_script_checks=True, checks=[]))


def test_check_that_is_registered_again_stays_blocked():
    async def scenario(harness):
        programs = HungPrograms()
        harness.env.process.run = programs.run
        registry = harness.agent._registry
        check = CheckType(check_id="disk", name="disk", script_args=("ls",), interval=duration(2), timeout=duration(1))
        for _ in range(3):
            registry.add_check(check)
            await asyncio.sleep(5)
            assert SURVIVOR_NOTE in harness.agent.state.check("disk").output
            registry.remove_check("disk")
        assert programs.count == 1

    reload_support.run(scenario, reload_support.make_config(enable_script_checks=True, checks=[]))

"""Checks as they run: their outcomes and texts, floods, hangs, and that a broken one never looks healthy."""

import asyncio
import importlib
import inspect
import random
import sys

import pytest

from pyconsul_agent.agent.checks import python_worker, script, tcp
from pyconsul_agent.agent.checks.os_service import os_service_probe
from pyconsul_agent.agent.checks.programs import CheckPrograms
from pyconsul_agent.agent.checks.python import python_probe
from pyconsul_agent.agent.checks.runners import ProbeLoop, Result
from pyconsul_agent.agent.checks.script import script_probe
from pyconsul_agent.agent.checks.udp import udp_probe
from pyconsul_agent.env.base import ProcessResult
from pyconsul_agent.env.real import real_env
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import KINDS, CheckType, check_problem, check_type_name, runs_code
from tests.support.checks import WebServer, make_tools, outcome
from tests.support.loops import run_async, run_sim
from tests.support.memory_net import Recorder
from tests.support.waiting import wait_for

TEN = duration(10)


class Names:
    async def resolve(self, host):
        if host == "nowhere":
            raise NetError("lookup nowhere: no such host")
        return ["127.0.0.1"]


# --- definitions ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("check", "kind", "problem"),
    [
        (CheckType(udp="h:1", interval=TEN), "udp", None),
        (CheckType(udp="h:1"), "udp", "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"),
        (CheckType(os_service="ssh.service", interval=TEN), "os_service", None),
        (CheckType(os_service="--help", interval=TEN), "os_service", "os_service must be the name of a systemd unit"),
        (CheckType(python="a.b:c", interval=TEN), "python", None),
        (CheckType(python="a.b", interval=TEN), "python", "python must be 'module:function'"),
        (CheckType(python="-c:x", interval=TEN), "python", "python must be 'module:function'"),
        (CheckType(python="a:b\n", interval=TEN), "python", "python must be 'module:function'"),
    ],
)
def test_pyconsul_specific_check_types_are_recognized(check, kind, problem):
    assert (check_type_name(check), check_problem(check)) == (kind, problem)


def test_every_periodic_check_type_has_probe():
    for kind in KINDS:
        if kind.repeats or kind.name == "docker":
            module = importlib.import_module(f"pyconsul_agent.agent.checks.{kind.name}")
            assert inspect.signature(module.probe) == inspect.signature(script.probe), kind.name


def test_python_checks_require_script_permission():
    assert runs_code(CheckType(python="a:b"))
    assert not runs_code(CheckType(os_service="x"))


# --- scripts -------------------------------------------------------------------------------------------------------


def run_script(text, *, timeout=0.0, limit=4096):
    check = CheckType(script_args=("sh", "-c", text), interval=TEN, timeout=duration(timeout))
    return run_async(script_probe(check, RealProcess(), CheckPrograms(), output_bytes_max=limit)())


def test_truncated_output_keeps_tail_with_note():
    assert run_script("printf abcdef; printf g >&2; exit 1", limit=4) == Result(
        "warning", "Captured 4 of 7 bytes\n...\ndefg"
    )
    assert run_script("printf abcd; exit 7", limit=4) == Result("critical", "abcd")


async def start_flooding_check(folder, timeout_s):
    """The task of a check that writes without end, and has begun to."""
    arguments = ("sh", "-c", f"echo y; touch {folder}/begun; yes & wait")
    check = CheckType(script_args=arguments, interval=TEN, timeout=duration(timeout_s))
    task = asyncio.create_task(script_probe(check, RealProcess(), CheckPrograms(), output_bytes_max=64)())
    await asyncio.sleep(0)
    wait_for((folder / "begun").exists)  # holds the loop, and with it the time limit
    return task


@pytest.mark.parametrize("uvloop", [False, True])
def test_output_flood_is_discarded_and_times_out(uvloop, tmp_path):
    async def scenario():
        return await (await start_flooding_check(tmp_path, 0.2))

    result = run_async(scenario(), uvloop=uvloop)
    assert (result.status, result.at_once) == ("critical", True)
    assert result.output.startswith("Timed out (200ms) running check\n\n")
    assert len(result.output) < 200


@pytest.mark.parametrize("uvloop", [False, True])
def test_output_flood_does_not_block_event_loop(uvloop, tmp_path):
    async def scenario():
        check = await start_flooding_check(tmp_path, 60)
        for _ in range(150):
            await asyncio.sleep(0.001)
        assert check.cancel()
        await asyncio.wait([check])

    run_async(scenario(), uvloop=uvloop)


def test_output_flood_is_read_at_bounded_rate():
    check = CheckType(script_args=("sh", "-c", "head -c 9000000 /dev/zero"), interval=TEN)

    async def scenario():
        started_at = asyncio.get_running_loop().time()
        result = await script_probe(check, RealProcess(), CheckPrograms(), output_bytes_max=10)()
        return result, asyncio.get_running_loop().time() - started_at

    result, took_s = run_async(scenario())
    assert result.output.startswith("Captured 10 of 9000000 bytes\n")
    assert took_s > 0.3  # 8 pauses of 50 ms


def test_spawn_failure_is_critical_immediately():
    result = run_async(script_probe(CheckType(script_args=("/nonexistent",)), RealProcess(), CheckPrograms())())
    assert result == Result("critical", "fork/exec /nonexistent: no such file or directory", at_once=True)
    assert (
        run_async(script_probe(CheckType(script_args=("a\0b",)), RealProcess(), CheckPrograms())()).status == "critical"
    )


# --- TCP and UDP ---------------------------------------------------------------------------------------------------

CLOSED_PORT = 1
"""Not among those that the system gives to other programs."""


def test_tcp_check_resolves_name_and_reports_errors():
    async def scenario():
        listener = await RealNet().listen(asyncio.Protocol, "127.0.0.1", 0)
        open_, closed = listener.local[1], CLOSED_PORT
        tools = replace(make_tools(real_env()), resolver=Names())

        async def outcome(target):
            return await tcp.probe(CheckType(tcp=target, timeout=TEN), tools, 0)()

        assert await outcome(f"localhost:{open_}") == Result("passing", f"TCP connect localhost:{open_}: Success")
        expected_output = f"dial tcp 127.0.0.1:{closed}: connect: connection refused"
        assert await outcome(f"127.0.0.1:{closed}") == Result("critical", expected_output)
        assert (await outcome("nowhere:1")).output == "dial tcp: lookup nowhere: no such host"
        assert (await outcome("h")).output == "dial tcp: address h: missing port in address"
        assert (await outcome("h:x")).output == "dial tcp: address x: invalid port"
        await listener.close()

    run_async(scenario())


def test_udp_check_is_critical_only_on_closed_port():
    async def scenario():
        datagrams = []
        listener = await RealNet().datagrams(lambda data, from_: datagrams.append(data), "127.0.0.1", 0)
        silent, port = listener.local[1], CLOSED_PORT

        async def outcome(target, seconds=10.0):
            return await udp_probe(CheckType(udp=target, timeout=duration(seconds)), RealNet(), Names())()

        assert await outcome(f"h:{silent}", 0.05) == Result("passing", f"UDP connect h:{silent}: Success")
        assert datagrams == [b""]
        closed_result = await outcome(f"127.0.0.1:{port}")
        assert closed_result.status == "critical" and "connection refused" in closed_result.output
        assert (await outcome("nowhere:1")).output == "dial udp: lookup nowhere: no such host"
        listener.close()

    run_async(scenario())


def test_udp_check_tries_the_second_address_family():
    class BothFamilies:
        async def resolve(self, host):
            return ["::1", "127.0.0.1"]

    async def status(port):
        check = CheckType(udp=f"h:{port}", timeout=TEN)
        return (await udp_probe(check, RealNet(), BothFamilies())()).status

    async def scenario():
        listener = await RealNet().datagrams(lambda data, from_: listener.send(b"ok", from_), "127.0.0.1", 0)
        assert await status(listener.local[1]) == "passing"
        assert await status(CLOSED_PORT) == "critical"
        listener.close()

    run_async(scenario())


# --- HTTP ----------------------------------------------------------------------------------------------------------


def http(answer, **fields):
    """(result, what the server was sent, where it is)."""

    async def scenario(world):
        env = make_env(world, world.host("10.0.0.1"))
        server = WebServer({"/x": answer})
        port = await server.start(env, "10.0.0.1", 8080)
        result = await outcome(env, CheckType(http=f"http://10.0.0.1:{port}/x", interval=TEN, **fields), 8)
        await server.stop()
        return result, server.requests

    return run_sim(1, scenario)


def test_http_check_output_keeps_tail_and_matches_consul():
    result, (request,) = http(b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 10\r\n\r\n0123456789")
    expected_output = "HTTP GET http://10.0.0.1:8080/x: 429 Too Many Requests Output: 23456789"
    assert result == Result("warning", expected_output)
    assert "User-Agent: Consul Health Check\r\n" in request
    assert "Accept: text/plain, text/*, */*\r\n" in request


def test_http_check_sends_configured_request():
    answer = b"HTTP/1.1 302 Found\r\nLocation: /y\r\nContent-Length: 0\r\n\r\n"
    header = {"Host": ("other",), "X-A": ("1", "2"), "User-Agent": ("me",)}
    result, (request,) = http(answer, header=header, method="POST", body="b=1", disable_redirects=True)
    assert result.status == "critical"
    assert request.startswith("POST /x HTTP/1.1\r\n") and request.endswith("\r\n\r\nb=1")
    for line in ("Host: other\r\n", "X-A: 1\r\n", "X-A: 2\r\n", "User-Agent: me\r\n"):
        assert line in request
    assert "Consul Health Check" not in request


# --- services of the system ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ended", "status", "output"),
    [
        (ProcessResult(0, b"active\n", False), "passing", 'OS Service "ssh" is healthy'),
        (ProcessResult(0, b"reloading\n", False), "passing", 'OS Service "ssh" is healthy'),
        (ProcessResult(3, b"failed\n", False), "critical", 'OS Service "ssh" is unhealthy: failed'),
        (ProcessResult(-9, b"", False, timed_out=True), "critical", 'OS Service "ssh": systemctl is not responding'),
        (FileNotFoundError(2, "No such file or directory"), "critical", "systemctl: no such file or directory"),
    ],
)
def test_systemd_check_reports_unit_state(ended, status, output):
    class Process:
        async def run(self, arguments, **_):
            assert tuple(arguments) == ("systemctl", "is-active", "--", "ssh")
            if isinstance(ended, Exception):
                raise ended
            return ended

    assert run_async(os_service_probe(CheckType(os_service="ssh"), Process(), CheckPrograms())()) == Result(
        status, output
    )


# --- Python --------------------------------------------------------------------------------------------------------

MODULE = """
import asyncio, os, sys, time
def nothing(): pass
def no(): return False
def said(): print("printed"); return "warning", "told"
async def later(): await asyncio.sleep(0); return "fine"
def broken(): raise RuntimeError("dead")
def odd(): return 7
def endless(): time.sleep(1000)
def surrogate(): return "a\\udc80"
class Deep:
    @staticmethod
    def one(): return True
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def python(name, **fields):
    return run_async(python_probe(CheckType(python=f"mine:{name}", **fields), RealProcess(), CheckPrograms())())


@pytest.mark.parametrize(
    ("name", "status", "output"),
    [
        ("said", "warning", "printed\ntold"),
        ("later", "passing", "fine"),
        ("broken", "critical", "RuntimeError: dead"),
    ],
)
def test_python_check_runs_in_subprocess(module, name, status, output):
    assert python(name) == Result(status, output)
    assert "mine" not in sys.modules


def test_hung_python_check_is_killed(module):
    result = python("endless", timeout=duration(0.5))
    assert result == Result("critical", "Timed out (500ms) running check", at_once=True)


def test_python_check_does_not_import_from_working_directory(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    assert "ModuleNotFoundError" in python("nothing").output


@pytest.mark.parametrize(
    ("name", "code", "output"),
    [
        ("nothing", 0, ""),
        ("no", 2, ""),
        ("Deep.one", 0, ""),
        ("odd", 2, "TypeError: a check must return None"),
        ("missing", 2, "AttributeError"),
        ("os", 2, "TypeError: mine:os is not a function"),
        ("surrogate", 0, "a?"),
    ],
)
def test_python_check_return_value_maps_to_status(tmp_path, monkeypatch, capfd, name, code, output):
    (tmp_path / "mine.py").write_text(MODULE)
    monkeypatch.syspath_prepend(str(tmp_path))
    assert python_worker.main([f"mine:{name}"]) == code
    sys.modules.pop("mine", None)
    assert capfd.readouterr().out.startswith(output)


# --- whatever it is ------------------------------------------------------------------------------------------------


def test_probe_exception_is_critical_and_check_continues():
    async def scenario(world):
        reports, runs = [], 0

        async def probe():
            nonlocal runs
            runs += 1
            if runs == 2:
                raise RuntimeError("bug")
            return Result("passing", "fine")

        check = CheckType(check_id="c", interval=TEN, failures_before_critical=3)
        task = asyncio.create_task(
            ProbeLoop(check, probe, lambda *report: reports.append(report), random.Random(1), Recorder()).run()
        )
        await asyncio.sleep(39)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert reports[:3] == [
            ("c", "passing", "fine"),
            ("c", "critical", "check failed to run: RuntimeError: bug"),
            ("c", "passing", "fine"),
        ]

    run_sim(1, scenario)


def test_first_runs_are_staggered_and_minimum_interval_is_1s():
    async def scenario(world):
        begin, first, intervals = world.loop.time(), [], []

        def run_one(seed):
            times = []

            async def probe():
                times.append(world.loop.time() - begin)
                (first if len(times) == 1 else intervals).append(times[-1] - (times[-2] if len(times) > 1 else 0))
                return Result("passing", "")

            check = CheckType(check_id=str(seed), interval=duration(0.001))
            return asyncio.create_task(ProbeLoop(check, probe, lambda *_: None, random.Random(seed), Recorder()).run())

        tasks = [run_one(seed) for seed in range(50)]
        await asyncio.sleep(2.5)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert len(first) == 50
        assert max(first) < 0.501 and max(first) - min(first) > 0.4
        assert min(intervals) == pytest.approx(1.0, abs=0.01)

    run_sim(1, scenario)

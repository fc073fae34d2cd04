"""Docker checks against an Engine of a few lines, in virtual time."""

import asyncio
import json

import pytest

from pyconsul_agent.agent.checks.docker import OutputDecoder
from pyconsul_agent.agent.checks.runners import create_probe
from pyconsul_agent.agent.outgoing.response_parser import TailBuffer
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType
from tests.support.checks import make_tools
from tests.support.loops import run_sim

ENGINE = "10.0.0.2"


def frame(kind, data):
    return bytes([kind, 0, 0, 0]) + len(data).to_bytes(4, "big") + data


FINE = frame(1, b"fine\n")


class Engine:
    """Knows one container; what its command says, how it ends and how long it takes is given."""

    def __init__(self, output=FINE, code=0, start_status=200, takes_s=0.0, version="1.44"):
        self.output, self.code, self.start_status, self.takes_s = output, code, start_status, takes_s
        self.version = version
        self.created, self.paths, self.running = [], [], set()

    async def serve(self, reader, writer):
        """One request a connection."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        path = head.split()[1]
        length = next((int(line[15:]) for line in head.split("\r\n") if line.startswith("Content-Length:")), 0)
        body = json.loads(await reader.readexactly(length)) if length else None
        self.paths.append(path)
        prefix = f"/v{self.version}" if self.version else ""
        if path == "/_ping":
            offer = f"API-Version: {self.version}\r\n" if self.version else ""
            writer.write(f"HTTP/1.1 200 OK\r\n{offer}Content-Length: 2\r\n\r\nOK".encode())
        elif path == f"{prefix}/containers/c%2F1/exec":
            self.created.append(body)
            self.say(writer, 201, {"Id": f"e{len(self.created)}"})
        elif path.endswith("/start"):
            assert body == {"Detach": False, "Tty": False}
            await self.run(path.split("/")[-2], writer)
        elif path.endswith("/json"):
            running = path.split("/")[-2] in self.running
            self.say(writer, 200, {"Running": running, "ExitCode": None if running else self.code})
        else:
            self.say(writer, 404, {"message": "No such container"})
        writer.close()

    async def run(self, name, writer):
        """A command goes on when its caller has gone."""
        if self.start_status != 200:
            writer.write(b"HTTP/1.1 %d No\r\nContent-Length: 6\r\n\r\npaused" % self.start_status)
            return
        self.running.add(name)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.multiplexed-stream\r\n\r\n")
        writer.write(self.output)
        await asyncio.sleep(self.takes_s)
        self.running.discard(name)

    def say(self, writer, status, document):
        body = json.dumps(document).encode()
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))


def run_checks(
    engine, count=1, *, container="c/1", limit=4096, host=f"tcp://{ENGINE}:2375", timeout_s=5.0, pause_s=1.0
):
    """The results of so many runs."""

    async def scenario(world):
        env, engine_env = (make_env(world, world.host(name)) for name in ("10.0.0.1", ENGINE))
        listener = await serve_streams(engine_env.net, engine.serve, ENGINE, 2375)
        check = CheckType(docker_container_id=container, script_args=("sh", "-c", "x"), timeout=duration(timeout_s))
        probe, results = create_probe(check, make_tools(env, docker=host), limit), []
        for _ in range(count):
            results.append(await probe())
            await asyncio.sleep(pause_s)
        await asyncio.sleep(engine.takes_s)
        await listener.close()
        return results

    return run_sim(1, scenario)


@pytest.mark.parametrize(("code", "status"), [(0, "passing"), (1, "warning"), (2, "critical"), (None, "critical")])
def test_exit_code_sets_status(code, status):
    engine = Engine(code=code)
    (result,) = run_checks(engine)
    assert (result.status, result.output) == (status, "fine\n")
    assert engine.created == [
        {"AttachStdin": False, "AttachStdout": True, "AttachStderr": True, "Tty": False, "Cmd": ["sh", "-c", "x"]}
    ]


def test_unknown_container_is_critical():
    (result,) = run_checks(Engine(), container="nope")
    assert (result.status, result.output) == ("critical", "create exec failed for unknown container nope")


def test_output_merges_streams_and_keeps_tail():
    (result,) = run_checks(Engine(output=frame(1, b"out ") + frame(2, b"curl: (7) refused\n")))
    assert result.output == "out curl: (7) refused\n"
    (result,) = run_checks(Engine(output=frame(1, b"a" * 100_000) + frame(2, b"end")), limit=10)
    assert result.output == "Captured 10 of 100003 bytes\n...\naaaaaaaend"


def test_fragmented_frames_are_reassembled():
    stream = frame(1, b"one") + frame(2, b"") + frame(2, b"two")
    for size in range(1, len(stream) + 1):
        tail = TailBuffer(100)
        frames = OutputDecoder(tail)
        for start in range(0, len(stream), size):
            frames.feed(stream[start : start + size])
        assert tail.data == b"onetwo", size


def test_docker_engine_error_becomes_check_output():
    (result,) = run_checks(Engine(start_status=409))
    assert result.output == "start exec failed for container c/1 with status 409: paused"


def test_api_version_is_negotiated():
    engine = Engine(version="1.52")
    run_checks(engine, 2)
    assert engine.paths[:2] == ["/_ping", "/v1.52/containers/c%2F1/exec"]
    assert engine.paths.count("/_ping") == 1
    old = Engine(version="")
    assert run_checks(old)[0].status == "passing"
    assert old.paths[1] == "/containers/c%2F1/exec"


def test_timed_out_command_ends_before_next_run():
    engine = Engine(takes_s=3.5)
    results = run_checks(engine, 4, timeout_s=1.0, pause_s=1.0)
    assert [result.output for result in results] == [
        "context deadline exceeded",
        "the command from a previous run has not finished yet",
        "the command from a previous run has not finished yet",
        "context deadline exceeded",
    ]
    assert {result.status for result in results} == {"critical"}
    assert len(engine.created) == 2


@pytest.mark.parametrize("host", ["unix:///nowhere/d.sock", "ssh://x", "tcp://", "tcp://10.0.0.2:1"])
def test_missing_engine_is_critical(host):
    assert run_checks(Engine(), host=host)[0].status == "critical"

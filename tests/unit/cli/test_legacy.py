"""The command line over the legacy RPC: the recorded runs of 0.5 to 0.7, and our own server at the other end."""

import asyncio
import io
import os
import socket
import threading
from contextlib import contextmanager

import pytest

from conformance.vectors.ipc_conversations import load_recordings
from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.interfaces.ipc.handlers import Handlers
from pyconsul_agent.interfaces.ipc.server import IPCServer
from pyconsul_agent.wire import ipc
from tests.unit.interfaces.ipc.ipc_support import Agent

COMMANDS = {"members", "join", "leave", "force-leave", "info", "reload", "keyring"}
OTHER_ORDER = {"consul-0.5.2/members-detailed", "consul-0.5.2/members-after-client-left"}
"""0.5 printed tags and members in the order in which they came; we sort as 0.7 does."""
ANY_ORDER = {"consul-0.6.4/keyring-list-2", "consul-0.7.5/keyring-list-2"}
"""Pools came in any order."""

MONITOR_ENDED = "\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed.\n"


def recorded_runs():
    for name, case in load_recordings():
        if case.get("argv") and case["connections"] and case["argv"][1] in COMMANDS and name not in OTHER_ORDER:
            yield pytest.param(name, case, id=name)


def split_traffic(case):
    """(what the client sends, what the agent sends) of a recorded run."""
    messages = case["connections"][0]["messages"]
    client_bytes = b"".join(bytes.fromhex(m["hex"]) for m in messages if m["dir"] == "c2s")
    answers = []
    for message in messages:
        if message["dir"] == "s2c":
            if message.get("answers") == "stop":
                break
            answers.append(bytes.fromhex(message["hex"]))
    return client_bytes, b"".join(answers)


@contextmanager
def agent_that_says(answers, *, family=socket.AF_INET, where=("127.0.0.1", 0), received=None):
    """An agent for one connection: says everything at once, then listens until the client hangs up."""
    listener = socket.socket(family, socket.SOCK_STREAM)
    listener.bind(where)
    listener.listen(1)
    listener.settimeout(60)

    def serve():
        connection, _ = listener.accept()
        with connection:
            connection.sendall(answers)
            connection.shutdown(socket.SHUT_WR)
            while data := connection.recv(65536):
                if received is not None:
                    received.append(data)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        name = listener.getsockname()
        yield name if isinstance(name, str) else f"{name[0]}:{name[1]}"
    finally:
        thread.join()
        listener.close()


def run(argv, out=None, **environ):
    out, err = out or io.StringIO(), io.StringIO()
    code = main(argv, out=out, err=err, stdin=io.BytesIO(), environ=environ)
    return code, out.getvalue(), err.getvalue()


def with_rpc_address(argv, address):
    return [f"-rpc-addr={address}" if word.startswith("-rpc-addr=") else word for word in argv[1:]]


@pytest.mark.parametrize(("name", "case"), list(recorded_runs()))
def test_output_and_requests_match_recording(name, case):
    client_bytes, answers = split_traffic(case)
    received = []
    with agent_that_says(answers, received=received) as address:
        result = run(with_rpc_address(case["argv"], address))
    expected = (case["exit"], case["stdout"], case["stderr"])
    if name in ANY_ORDER:
        result, expected = ((code, sorted(out.splitlines()), err) for code, out, err in (result, expected))
    assert result == expected
    other_bytes = "keyring" in name and ("0.6.4" in name or "list" in name or "client" in name)
    if "0.5.2" not in name and not other_bytes:  # 0.5 sent no Token, 0.6 no RelayFactor; 0.7 lists with a body
        assert b"".join(received) == client_bytes


MONITORS = [case for name, case in load_recordings() if name.endswith("/monitor")]


@pytest.mark.parametrize("case", MONITORS, ids=["0.5.2", "0.6.4", "0.7.5"])
def test_monitor_prints_raw_lines_until_agent_stops(case):
    with agent_that_says(split_traffic(case)[1]) as address:
        code, out, err = run(with_rpc_address(case["argv"], address))
    assert (code, err) == (1, "")
    assert out == case["stdout"] + MONITOR_ENDED


class Impatient(io.StringIO):
    """A terminal whose user presses Ctrl-C after the first line."""

    def flush(self):
        raise KeyboardInterrupt


def test_interrupted_monitor_exits_cleanly():
    case, received = MONITORS[-1], []
    client_bytes, answers = split_traffic(case)
    with agent_that_says(answers, received=received) as address:
        code, out, _ = run(with_rpc_address(case["argv"], address), Impatient())
    assert (code, out.count("\n")) == (0, 1)
    assert b"".join(received) == client_bytes


def test_invalid_log_level_shows_agent_error():
    case = next(case for name, case in load_recordings() if name == "consul-0.7.5/monitor-badlevel")
    with agent_that_says(split_traffic(case)[1]) as address:
        assert run(with_rpc_address(case["argv"], address)) == (1, case["stdout"], "")


def test_consul_rpc_addr_variable_overrides_rpc_addr_flag():
    case = next(case for name, case in load_recordings() if name == "consul-0.7.5/members")
    with agent_that_says(split_traffic(case)[1]) as address:
        code, out, _ = run(["members", "-rpc-addr=127.0.0.1:1"], CONSUL_RPC_ADDR=address)
    assert (code, out) == (0, case["stdout"])


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("127.0.0.1:1", "dial tcp 127.0.0.1:1: connect: connection refused"),
        ("127.0.0.1", "dial tcp: address 127.0.0.1: missing port in address"),
        ("127.0.0.1:x", "dial tcp: address 127.0.0.1:x: invalid port"),
        ("/no/such/socket", "dial unix /no/such/socket: connect: no such file or directory"),
    ],
)
@pytest.mark.parametrize("command", [["members"], ["join", "x"], ["leave"], ["info"], ["reload"], ["monitor"]])
def test_unreachable_agent_is_reported_on_stdout(command, address, reason):
    code, out, err = run([command[0], f"-rpc-addr={address}", *command[1:]])
    assert (code, out, err) == (1, f"Error connecting to Consul agent: {reason}\n", "")


@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        (b"", "EOF"),
        (b"HTTP/1.1 400 Bad Request\r\n", "Only encoded map or array can be decoded into a struct. (int)"),
        (ipc.encode(ipc.ResponseHeader(seq=1, error="no")), "no"),
    ],
)
def test_malformed_response_exits_1_with_reason(answers, reason):
    with agent_that_says(answers) as address:
        assert run(["reload", f"-rpc-addr={address}"]) == (1, f"Error reloading: {reason}\n", "")


def test_path_address_uses_unix_socket(tmp_path):
    case = next(case for name, case in load_recordings() if name == "consul-0.7.5/reload")
    path = os.fspath(tmp_path / "s")
    with agent_that_says(split_traffic(case)[1], family=socket.AF_UNIX, where=path):
        assert run(["reload", f"-rpc-addr={path}"])[0] == 0


@contextmanager
def our_server():
    """Our server on a real socket, in a thread of its own; gives the agent behind it and the address."""
    agent, started, stop_events, loop_and_address = Agent(), threading.Event(), [], []

    async def serve():
        stop_events.append(asyncio.Event())
        loop_and_address.append(asyncio.get_running_loop())
        env = real_env()
        log = agent.logs.logger("agent.rpc")
        server = IPCServer(env.net, Handlers(agent, agent.actions, datacenter="dc1"), agent.actions, log)
        await server.start([("127.0.0.1", 0)])
        loop_and_address.append(server.addresses[0])
        started.set()
        await stop_events[0].wait()
        await server.stop()
        await env.blocking.close()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    try:
        assert started.wait(60)
        yield agent, f"{loop_and_address[1][0]}:{loop_and_address[1][1]}"
    finally:
        loop_and_address[0].call_soon_threadsafe(stop_events[0].set)
        thread.join()


def test_legacy_commands_work_with_pyconsul_server():
    with our_server() as (agent, address):
        flag = f"-rpc-addr={address}"
        code, out, _ = run(["members", flag])
        assert code == 0
        assert out.splitlines()[1:] == [
            "a     10.0.0.1:8301   alive   client   < 0.3            ",
            "b     [fd00::2]:8301  failed  unknown                   ",
        ]
        assert run(["join", flag, "x", "y"])[1] == "Successfully joined cluster by contacting 2 nodes.\n"
        assert run(["join", flag, "10.9.9.9"])[1].startswith("Error joining the cluster: dial tcp 10.9.9.9:8301")
        assert run(["force-leave", flag, "other"])[:2] == (1, "Error force leaving: no\n")
        assert run(["info", flag])[1] == "a:\n\tb = c\n"
        assert run(["reload", flag])[1] == "Configuration reload triggered\n"
        assert agent.done == ["reload"]
        agent.logs.logger("agent.server").error("something")
        code, out, _ = run(["monitor", flag, "-log-level=err"], Impatient())
        assert code == 0
        assert out.endswith("[ERR] consul: something\n")

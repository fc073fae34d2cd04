"""What this version cannot do is refused or said, never taken in silence; files of the process itself."""

import json
import os
import socket

import pytest

from pyconsul_agent.app.compose import Agent
from pyconsul_agent.app.files import log_sinks, pid_file
from pyconsul_agent.app.unsupported import ignored_option_warnings
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.env.daemon.syslog import SyslogSink
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.telemetry.logging import LogStream, parse_level
from tests.support.raft_cluster import Recorder
from tests.unit.app.unsupported_support import IP, make_options

# --- options -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "line"),
    [
        ({"ui_config": {"metrics_provider": "x"}}, "ui_config.metrics_provider is set, but has no effect"),
        ({"connect": {"enabled": True, "ca_provider": "aws-pca"}}, 'connect.ca_provider is "aws-pca", but'),
    ],
)
def test_ignored_option_is_logged_once(flags, line):
    (warning,) = ignored_option_warnings(make_options(**flags))
    assert line in warning


def test_default_and_dev_agents_have_no_warnings():
    assert ignored_option_warnings(make_options()) == []
    assert ignored_option_warnings(make_options(dev=True)) == []


# --- definitions ---------------------------------------------------------------------------------------------------

CHECKS = [
    {"GRPC": "127.0.0.1:1", "Interval": "10s"},
    {"H2PING": "127.0.0.1:1", "Interval": "10s"},
    {"DockerContainerID": "c", "Args": ["true"], "Interval": "10s"},
    {"AliasNode": "n2"},
    {"TTL": "10s"},
]


def run(scenario, **flags):
    """Run `scenario(agent, put)` with a client agent; `put(path, body)` gives status and text."""
    with World(seed=6) as world:
        env = make_env(world, world.host(IP))

        async def put(path, body):
            reader, writer = await open_stream(env.net, IP, 8500)
            data = json.dumps(body).encode()
            head = f"PUT {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(data)}\r\n\r\n"
            writer.write(head.encode() + data)
            answer = await reader.read(-1)
            writer.close()
            return int(answer.split()[1]), answer.partition(b"\r\n\r\n")[2].decode()

        async def main():
            logs = LogStream(write=lambda text: None, wall_ns=env.clock.wall_ns, role="client")
            agent = Agent(make_options(**flags), env, logs, lambda _: None)
            try:
                await agent.start()
                await scenario(agent, put)
            finally:
                await agent.stop()

        world.run(main())


def test_every_check_type_registers_but_invalid_check_rejects_its_service():
    async def scenario(agent, put):
        for number, check in enumerate(CHECKS):
            assert await put("/v1/agent/check/register", {"Name": f"c{number}", **check}) == (200, "")
        text = "Invalid check: TTL must be > 0 for TTL checks"
        assert await put("/v1/agent/service/register", {"Name": "web", "Check": {"Notes": "x"}}) == (400, text)
        assert (len(agent.state.live_checks()), set(agent.state.live_services())) == (len(CHECKS), set())

    run(scenario, enable_script_checks=True)


def test_sidecar_is_registered_and_removed_with_service():
    async def scenario(agent, put):
        body = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}
        assert await put("/v1/agent/service/register", body) == (200, "")
        services = agent.state.live_services()
        assert set(services) == {"web", "web-sidecar-proxy"}
        proxy = services["web-sidecar-proxy"]
        assert (proxy.kind, proxy.port, proxy.proxy.local_service_port) == ("connect-proxy", 21000, 80)
        assert services["web"].connect.sidecar_service is None
        assert await put("/v1/agent/service/register", {**body, "Name": "api"}) == (200, "")
        assert await put("/v1/agent/service/register", body) == (200, "")
        services = agent.state.live_services()
        assert [services[f"{name}-sidecar-proxy"].port for name in ("web", "api")] == [21000, 21001], "kept"
        assert await put("/v1/agent/service/deregister/web", {}) == (200, "")
        assert set(agent.state.live_services()) == {"api", "api-sidecar-proxy"}

    run(scenario)


def test_sidecar_with_invalid_metadata_is_rejected():
    async def scenario(agent, put):
        body = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Meta": {"consul-x": "1"}}}}
        reason = "Couldn't load metadata pair ('consul-x', '1'): Key prefix 'consul-' is reserved for internal use"
        assert await put("/v1/agent/service/register", body) == (400, f"Invalid SidecarService: {reason}")
        assert not agent.state.live_services()

    run(scenario)


def test_registration_fails_without_free_sidecar_port():
    async def scenario(agent, put):
        body = {"Name": "web", "Port": 21000, "Connect": {"SidecarService": {}}}
        assert await put("/v1/agent/service/register", {"Name": "other", "Port": 21000}) == (200, "")
        status, text = await put("/v1/agent/service/register", body)
        reason = "no port provided for sidecar_service and none left in the configured range [21000, 21000]"
        assert (status, text) == (500, reason)
        assert set(agent.state.live_services()) == {"other"}

    run(scenario, ports={"sidecar_max_port": 21000})


# --- files of the process ------------------------------------------------------------------------------------------


def test_pid_file_exists_while_agent_runs(tmp_path):
    path = tmp_path / "consul.pid"
    path.write_text("left over from a process with a long number")
    with pid_file(str(path), Recorder()):
        assert path.read_text() == str(os.getpid())
    assert not path.exists()


def test_unwritable_pid_file_is_fatal_but_deleted_one_is_not(tmp_path):
    path = str(tmp_path / "absent" / "consul.pid")
    with pytest.raises(ConfigError) as exc_info, pid_file(path, Recorder()):
        pass
    assert str(exc_info.value) == f"Could not open pid file: open {path}: no such file or directory"
    log, path = Recorder(), str(tmp_path / "consul.pid")
    with pid_file(path, log):
        os.remove(path)
    assert "could not delete pid file" in str(vars(log))


def test_log_file_gets_every_line_and_is_rotated(tmp_path):
    now = iter(range(10**18, 10**18 + 10**6))
    lines = []
    logs = LogStream(write=lines.append, wall_ns=lambda: next(now), level=parse_level("INFO"))
    agent_options = make_options(log_file=f"{tmp_path}/", log_rotate_bytes=200, log_rotate_max_files=1)
    with log_sinks(agent_options, logs, lambda: next(now)):
        for number in range(10):
            logs.logger().info("a line of some length, so that files fill", number=number)
    names = sorted(os.listdir(tmp_path))
    assert len(names) == 2 and names[-1] == "consul.log"
    log_text = "".join((tmp_path / name).read_text() for name in names)
    assert log_text == "".join(lines[-log_text.count("\n") :]) and 0 < log_text.count("\n") < 10


def test_unopenable_log_file_raises_config_error(tmp_path):
    path = f"{tmp_path}/absent/consul.log"
    with pytest.raises(ConfigError, match=r"Failed to setup logging: open .*absent/consul.log: no such file"):
        log_sinks(make_options(log_file=path), LogStream(write=print, wall_ns=lambda: 0), lambda: 0).__enter__()


def test_syslog_gets_facility_severity_and_message_without_time(tmp_path):
    path = str(tmp_path / "log")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(path)
        server.settimeout(5)
        sink = SyslogSink("local1", path=path)
        sink("2026-11-22T22:17:52.825Z [WARN]  agent: two: words=1\n")
        assert server.recv(1000) == f"<140>consul[{os.getpid()}]: agent: two: words=1".encode()
        sink('{"@level":"error","@message":"m"}\n')
        assert server.recv(1000) == f'<139>consul[{os.getpid()}]: {{"@level":"error","@message":"m"}}'.encode()
    sink("2026 [INFO]  lost\n")
    assert sink.lost == 1
    os.remove(path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(path)
        server.settimeout(5)
        sink("2026 [INFO]  again\n")
        assert server.recv(1000).endswith(b": again")
    sink.close()


def test_stream_syslog_records_are_nul_terminated(tmp_path):
    path = str(tmp_path / "log")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
        server.bind(path)
        server.listen()
        sink = SyslogSink("local1", path=path)
        sink("2026 [WARN]  one\n2026 [WARN]  two\n")
        connection, _ = server.accept()
        with connection:
            name = f"<140>consul[{os.getpid()}]: "
            assert connection.recv(1000) == f"{name}one\0{name}two\0".encode()
            while not sink.lost:  # nobody reads
                sink(f"2026 [WARN]  {'x' * 1000}\n")
        sink("2026 [WARN]  three\n")
        connection, _ = server.accept()
        with connection:
            assert connection.recv(1000).endswith(b": three\0")
        sink.close()


def test_unavailable_syslog_or_unknown_facility_is_rejected(tmp_path):
    with pytest.raises(OSError, match="No such file"):
        SyslogSink("LOCAL0", path=str(tmp_path / "absent"))
    agent_options = make_options(enable_syslog=True, syslog_facility="HOME")
    with pytest.raises(ConfigError, match=r"Failed to setup logging: .*invalid syslog facility: HOME"):
        log_sinks(agent_options, LogStream(write=print, wall_ns=lambda: 0), lambda: 0).__enter__()

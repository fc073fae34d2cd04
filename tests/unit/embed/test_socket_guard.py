"""A test with `consul_env` cannot reach the developer's agent, which here is an agent of the outer test."""

import os
import socket
import ssl
import subprocess
import sys
import time

import pytest

from pyconsul_agent import ConsulError
from pyconsul_agent.api import own_listeners, socket_guard
from pyconsul_agent.api.own_listeners import Run
from pyconsul_agent.api.socket_guard import SocketGuard
from tests.support.platforms import needs_proc
from tests.unit.embed.pytest_runs_support import tests as tests

LIBRARIES = """
import asyncio, http.client, os, socket, urllib.request
import aiohttp, httpx, pytest, requests
from pyconsul_agent import Consul, sync

REAL = os.environ["CONSUL_HTTP_ADDR"]
LOOP = asyncio.new_event_loop()
wait = LOOP.run_until_complete

def with_requests(address):
    session = requests.Session()
    return lambda key: session.put(f"{address}/v1/kv/{key}").raise_for_status()

def with_httpx(address):
    client = httpx.Client()
    return lambda key: client.put(f"{address}/v1/kv/{key}").raise_for_status()

def with_async_httpx(address):
    client = httpx.AsyncClient()
    return lambda key: wait(client.put(f"{address}/v1/kv/{key}")).raise_for_status()

def with_aiohttp(address):
    session = aiohttp.ClientSession(loop=LOOP, raise_for_status=True)
    async def put(key):
        async with session.put(f"{address}/v1/kv/{key}") as response:
            await response.read()
    return lambda key: wait(put(key))

def with_urllib(address):
    return lambda key: urllib.request.urlopen(urllib.request.Request(f"{address}/v1/kv/{key}", method="PUT")).close()

def with_http_client(address):
    connection = http.client.HTTPConnection(address.removeprefix("http://"))
    def put(key):
        try:
            connection.request("PUT", f"/v1/kv/{key}")
            assert connection.getresponse().read().strip() == b"true"
        except Exception:
            connection.close()
            raise
    return put

OPENERS = [value for name, value in list(globals().items()) if name.startswith("with_")]
POOLED = {opener: opener(REAL) for opener in OPENERS}
OWN, OWN_ASYNC = sync.Consul(REAL), Consul(REAL)
for put in POOLED.values():
    put("before")
OWN.kv.put("before", ""), wait(OWN_ASYNC.kv.put("before", ""))

def causes(error):
    while error is not None:
        yield str(error)
        error = error.__cause__ or error.__context__

@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("opener", OPENERS)
def test_guarded(consul_session, consul_env, opener, is_pooled):
    with pytest.raises(Exception) as caught:
        (POOLED[opener] if is_pooled else opener(REAL))("leaked")
    if (opener, is_pooled) != (with_async_httpx, True):  # it swallows a failed write
        assert "which is not the test's agent" in " ".join(causes(caught.value))
    put = opener(consul_session.url)
    put("new"), put("pooled")

def test_own_clients_with_a_url(consul_session, consul_env):
    for client in (OWN, sync.Consul(REAL)):
        assert client.kv.put("own", "")
    for client in (OWN_ASYNC, Consul(REAL)):
        assert wait(client.kv.put("own", ""))

@pytest.mark.parametrize("opener", OPENERS)
def test_unguarded(request, opener):
    POOLED[opener]("after"), opener(REAL)("after")
    assert not {"connect", "send"} & vars(socket.socket).keys() and len(request.fixturenames) == 2
"""


@pytest.fixture
def developers(consul, monkeypatch):
    monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.url)
    return consul


@pytest.mark.heavy
@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n2"]], ids=["one process", "xdist"])
def test_no_library_reaches_the_developers_agent_during_the_test(tests, developers, options):
    outcome, output = tests(LIBRARIES, *options, "-Wignore", plugins=())
    assert outcome == {"passed": 19}, output
    assert developers.kv.keys("") == ["after", "before", "own"]


@pytest.mark.heavy
def test_fixtures_and_their_children_get_the_agent_of_the_test(tests, developers):
    code = """
import os, subprocess, sys, pytest, requests
REAL = os.environ["CONSUL_HTTP_ADDR"]
def leak():
    with pytest.raises(requests.ConnectionError, match="not the test's agent"):
        requests.put(f"{REAL}/v1/kv/leaked")
class TestGuarded:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def wide(cls):
        leak()
        yield
        leak()
    @pytest.fixture(autouse=True)
    def seen(self):
        child = [sys.executable, "-c", "import os; print(os.getenv('CONSUL_HTTP_ADDR'))"]
        seen = subprocess.check_output(child, text=True)
        yield seen.strip()
        assert os.environ["CONSUL_HTTP_ADDR"] == seen.strip() and "PATCHED" not in os.environ
    def test_it(self, consul_env, consul, seen, monkeypatch):
        monkeypatch.setenv("PATCHED", "1")
        assert seen == str(consul.http)
    class TestExtended:
        @pytest.fixture
        def consul_env(self, consul_env):
            pass
        def test_it(self, consul_env, consul, seen):
            assert seen == str(consul.http)
class TestOwnAgentFixture:
    @pytest.fixture
    def consul(self, consul, monkeypatch):
        monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.url)
        return consul
    def test_it(self, consul_env):
        leak()
def test_fails(consul_env):
    leak()
    assert False
def test_afterwards():
    assert os.environ["CONSUL_HTTP_ADDR"] == REAL
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 4, "failed": 1}, output
    assert "consul_env: refused connections" in output and developers.kv.keys("") == []


@pytest.mark.heavy
def test_only_the_fixtures_of_other_tests_clean_up_after_a_guarded_last_test(tests, developers):
    code = """
import os, pytest, requests
REAL = os.environ["CONSUL_HTTP_ADDR"]
def leak():
    with pytest.raises(requests.ConnectionError, match="not the test's agent"):
        requests.put(f"{REAL}/v1/kv/leaked")
@pytest.fixture(scope="session")
def shared():
    yield
    leak()
@pytest.fixture(scope="session")
def integration(shared):
    yield
    requests.put(f"{REAL}/v1/kv/cleaned")
@pytest.fixture(scope="session")
def earlier():
    yield
    leak()
def test_unguarded(integration):
    pass
def test_guarded(consul_session, consul_env, earlier):
    pass
def test_last(consul_session, consul_env, shared):
    leak()
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 3} and developers.kv.keys("") == ["cleaned"], output


@pytest.mark.heavy
def test_agent_that_a_session_fixture_has_put_into_the_environment_is_reachable(tests, developers):
    code = """
import os, pytest, requests
from pyconsul_agent import sync
@pytest.fixture(scope="session")
def client():
    with sync.Agent() as agent:
        os.environ.update(agent.env)
        yield sync.Consul()
@pytest.mark.parametrize("round", [1, 2])
def test_it(consul_env, client, round):
    assert client.kv.put("color", "blue") and requests.get(f"{client.url}/v1/kv/color?raw").text == "blue"
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 2}, output


@pytest.mark.heavy
def test_agent_that_a_fixture_requests_at_run_time_is_the_agent_of_the_test(tests):
    code = """
import os, pytest
@pytest.fixture(params=["consul", "consul_session"])
def agent(request):
    return request.getfixturevalue(request.param)
def test_it(agent, consul_env):
    assert os.environ["CONSUL_HTTP_ADDR"] == str(agent.http)
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 2}, output


@pytest.mark.heavy
def test_agent_of_the_url_option_is_reachable(tests, developers):
    code = """
import os, requests
def test_it(consul_env):
    assert requests.put(f"http://{os.environ['CONSUL_HTTP_ADDR']}/v1/kv/meant").json()
"""
    outcome, output = tests(code, "--consul-url", developers.url)
    assert outcome == {"passed": 1} and developers.kv.keys("") == ["meant"], output


@pytest.fixture
def child():
    """Return the port of a server in a child process, and the guard's run if it began before that child."""
    run = Run(os.getpid(), time.clock_gettime(time.CLOCK_BOOTTIME))
    code = "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1], flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield int(process.stdout.readline()), run
        process.communicate(b"\n")


def connect(address, family=socket.AF_INET):
    with socket.socket(family) as sock:
        sock.connect(address)
        sock.sendall(b"x")


@needs_proc
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_server_at_the_default_address_is_reachable_only_if_the_run_started_it(child, monkeypatch, host):
    port, run = child
    monkeypatch.setattr(socket_guard, "DEFAULT_ADDRESS", f"127.0.0.1:{port}")
    with SocketGuard([], "", run).installed():
        connect((host, port))
    later_run = run._replace(started_at_s=time.clock_gettime(time.CLOCK_BOOTTIME) + 1)
    with SocketGuard([], "", later_run).installed(), pytest.raises(ConnectionRefusedError, match="consul_env"):
        connect((host, port))


@needs_proc
def test_open_tls_connection_is_refused_before_it_writes(child):
    port, run = child
    with socket.create_connection(("127.0.0.1", port), timeout=0.01) as plain:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with context.wrap_socket(plain, server_hostname="consul", do_handshake_on_connect=False) as sock:
            guard = SocketGuard([f"https://localhost:{port}"], "", run._replace(started_at_s=run.started_at_s + 1e6))
            with guard.installed(), pytest.raises(ConsulError, match="consul_env"):
                sock.sendall(b"x")


@pytest.mark.parametrize(
    "has_proc", [pytest.param(True, marks=needs_proc), pytest.param(False, marks=pytest.mark.gate)]
)
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_server_in_this_process_is_reachable_once_it_is_there(monkeypatch, tmp_path, family, has_proc):
    monkeypatch.chdir(tmp_path)
    if not has_proc:
        monkeypatch.setattr(own_listeners, "PROC", tmp_path)
    with socket.socket(family) as server:
        if family == socket.AF_UNIX:
            address, url = "consul.sock", "unix://consul.sock"
        else:
            server.bind(("127.0.0.1", 0))
            address, url = server.getsockname(), f"127.0.0.1:{server.getsockname()[1]}"
        with SocketGuard([url], "", Run(os.getpid(), 0)).installed():
            if family == socket.AF_UNIX:
                with pytest.raises(ConnectionRefusedError, match="consul_env"):
                    connect(address, family)
                server.bind(address)
            server.listen()
            connect(address, family)


def test_patch_of_a_wider_fixture_outlasts_the_test_in_which_it_began():
    def banned(sock, address):
        raise PermissionError("the project bans the network")

    guard = SocketGuard([], "", Run(os.getpid(), 0))
    with pytest.MonkeyPatch.context() as patch:
        with guard.installed():
            patch.setattr(socket.socket, "connect", banned)
        assert socket.socket.connect is banned
        with guard.installed():
            pass
        assert socket.socket.connect is banned
    with guard.installed():
        pass
    assert "connect" not in vars(socket.socket)


def test_datagram_is_not_a_request_to_the_agent():
    with socket.socket(type=socket.SOCK_DGRAM) as server, socket.socket(type=socket.SOCK_DGRAM) as client:
        server.bind(("127.0.0.1", 0))
        with SocketGuard([f"127.0.0.1:{server.getsockname()[1]}"], "", Run(os.getpid(), 0)).installed():
            client.connect(server.getsockname())
            client.send(b"x")
        assert server.recv(1) == b"x"

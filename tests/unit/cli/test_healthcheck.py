"""`healthcheck` over real loopback sockets: any HTTP answer is health, everything else is not."""

import io
import socket
import subprocess
import sys
import threading

import pytest

from pyconsul_agent.app.files import http_url
from pyconsul_agent.cli.main import main
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env import address_file
from pyconsul_agent.env.real import RealFiles


def serve_once(answer: bytes) -> tuple[str, threading.Thread]:
    listener = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{listener.getsockname()[1]}"

    def serve():
        with listener, listener.accept()[0] as stream:
            stream.recv(1000)
            stream.sendall(answer)

    thread = threading.Thread(target=serve)
    thread.start()
    return address, thread


def run(*arguments: str, environ: dict[str, str] | None = None) -> tuple[int, str, str]:
    out, err = io.StringIO(), io.StringIO()
    code = main(["healthcheck", *arguments], out=out, err=err, stdin=io.BytesIO(), environ=environ or {})
    return code, out.getvalue(), err.getvalue()


@pytest.mark.parametrize("status", [b"200 OK", b"403 Forbidden", b"500 Internal Server Error"])
def test_any_http_status_is_healthy(status):
    address, thread = serve_once(b"HTTP/1.1 " + status + b"\r\n\r\n")
    assert run(f"-http-addr={address}") == (0, f"HTTP/1.1 {status.decode()}\n", "")
    thread.join()


def test_address_is_read_from_environment():
    address, thread = serve_once(b"HTTP/1.1 200 OK\r\n\r\n")
    assert run(environ={"CONSUL_HTTP_ADDR": f"http://{address}"})[0] == 0
    thread.join()


@pytest.mark.parametrize("answer", [b"", b"SSH-2.0-x\r\n"])
def test_non_http_response_is_unhealthy(answer):
    address, thread = serve_once(answer)
    assert run(f"-http-addr={address}") == (1, "", f"{address}: the response is not HTTP\n")
    thread.join()


@pytest.mark.parametrize(("status", "code"), [(b"307 Temporary Redirect", 1), (b"301 Moved Permanently", 0)])
def test_healthcheck_distinguishes_nomad_and_agent_redirects(status, code):
    address, thread = serve_once(b"HTTP/1.0 %b\r\nContent-Type: text/html\r\nLocation: /ui/\r\n\r\n" % status)
    assert run(f"-http-addr={address}")[0] == code
    thread.join()


def test_closed_port_is_unhealthy():
    with socket.socket() as unused_socket:
        unused_socket.bind(("127.0.0.1", 0))
        code, _, err = run(f"-http-addr=127.0.0.1:{unused_socket.getsockname()[1]}")
    assert code == 1
    assert "refused" in err


@pytest.mark.parametrize("address", ["nonsense", "127.0.0.1:x", "unix:///no/such/socket"])
def test_invalid_address_gives_one_line_error(address):
    code, _, err = run(f"-http-addr={address}")
    assert code == 1
    assert err.count("\n") == 1


def test_address_list_is_rejected():
    code, _, err = run(environ={"CONSUL_HTTP_ADDR": "127.0.0.1:1,127.0.0.1:2"})
    assert code == 1 and "CONSUL_HTTP_ADDR lists 2 agents" in err


@pytest.mark.usefixtures("without_coverage")
def test_healthcheck_imports_no_heavy_modules():
    program = (
        "import sys; from pyconsul_agent.cli.main import main; main(['healthcheck', '-http-addr=x']); "
        "print(sorted({'asyncio', 'aiohttp', 'ssl', 'http.client', 'json'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_published_agent_address_is_used(tmp_path):
    address, thread = serve_once(b"HTTP/1.1 200 OK\r\n\r\n")
    environ = {address_file.ENV_VAR: str(tmp_path / "url")}
    address_file.write(environ, f"http://{address}")
    assert run(environ=environ) == (0, "HTTP/1.1 200 OK\n", "")
    thread.join()


def test_agent_without_http_is_healthy(tmp_path):
    environ = {address_file.ENV_VAR: str(tmp_path / "url")}
    address_file.write(environ, "")
    assert run(environ=environ) == (0, "this agent has no HTTP API\n", "")
    assert address_file.url(environ) == ""


@pytest.mark.parametrize(
    ("keys", "url"),
    [
        ({}, "http://127.0.0.1:8500"),
        ({"client_addr": "0.0.0.0"}, "http://127.0.0.1:8500"),
        ({"client_addr": "::"}, "http://[::1]:8500"),
        ({"client_addr": "10.0.0.1", "ports": {"http": 8555}}, "http://10.0.0.1:8555"),
        ({"addresses": {"http": "unix:///run/c.sock"}}, "unix:///run/c.sock"),
        ({"ports": {"http": -1, "https": 8501}}, "https://127.0.0.1:8501"),
        ({"ports": {"http": -1}}, ""),
    ],
)
def test_local_address_is_derived_for_commands(keys, url):
    sources = Sources(flags={"bind_addr": "127.0.0.1", "data_dir": "/x", **keys})
    assert http_url(configure(sources, files=RealFiles(), interfaces=(), hostname="n")) == url

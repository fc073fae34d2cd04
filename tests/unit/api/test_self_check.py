"""A default `WebService` passes only while it serves."""

import http.server
import json
import socket
import ssl
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest

from pyconsul_agent import WebService, pytest_plugin
from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.serving import registration, self_check, self_request, web_service
from tests.support.certificates import ServerFiles
from tests.support.platforms import needs_loopback_addresses
from tests.support.waiting import PATIENCE_S, eventually, wait_for

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN}}


@pytest.fixture(autouse=True)
def outside_pytest(monkeypatch, tmp_path):
    """Run the check as in a server's process, but faster."""
    monkeypatch.setattr(web_service, "PYTEST_PLUGIN", "no such module")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(registration, "POLL_S", 0.02)
    for name in ("INTERVAL_S", "RETRY_S", "STARTUP_POLL_S", "STARTUP_S"):
        monkeypatch.setattr(self_check, name, 0.02)
    monkeypatch.setattr(self_check, "IDLE_RATIO", 0)
    monkeypatch.setattr(self_check, "LOOKUP_TIMEOUT_S", PATIENCE_S)


class Site(http.server.ThreadingHTTPServer):
    """A server that responds with `statuses` in turn, and then repeats the last one. None means no response."""

    def __init__(self, host, statuses):
        super().__init__((host, 0), Page, bind_and_activate=False)
        self.socket.bind((host, 0))  # until `serving`, the port refuses connections
        self.port = self.socket.getsockname()[1]
        self.statuses = statuses
        self.hosts = []
        self.delay_s = 0.0

    @contextmanager
    def serving(self):
        self.server_activate()
        threading.Thread(target=self.serve_forever, args=[0.01]).start()
        try:
            yield self
        finally:
            self.shutdown()

    def await_requests(self, count):
        total = len(self.hosts) + count
        wait_for(lambda: len(self.hosts) >= total, "requests of the check")


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        statuses = self.server.statuses
        status = statuses.pop(0) if len(statuses) > 1 else statuses[0]
        self.server.hosts.append(self.headers["Host"])
        if status is None:
            self.rfile.read()
        elif status != "drop":
            time.sleep(self.server.delay_s)
            self.send_response(status)
            self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def worker(consul, site, **options):
    with closing(WebService("web", id="web", port=site.port, url=consul.url, **options)) as service:
        service.wsgi(None)
        yield service


def heartbeat(consul):
    check = consul.client.agent.checks()["service:web"]
    return check.status, check.output


def await_status(consul, status, words=""):
    wait_for(lambda: (found := heartbeat(consul))[0] == status and words in found[1], f"{status} {words}")


@pytest.fixture
def site(consul):
    with Site(consul.http.host, [200]) as site:
        yield site


def test_instance_follows_its_server(consul, site, caplog):
    with worker(consul, site) as service:
        assert heartbeat(consul)[0] == "critical"
        await_status(consul, "critical", f"{consul.http.host}:{site.port} refuses connections")
        with site.serving():
            await_status(consul, "passing")
            site.statuses = [500]
            await_status(consul, "critical", "fails with status 500")
            service.registration.set_status("warning", "low on disk")
            assert heartbeat(consul)[0] == "critical"
            site.statuses = [200]
            await_status(consul, "warning", "low on disk")
            assert list(consul.client.agent.checks()) == ["service:web"]
    assert "web is not in discovery: GET /" in caplog.text


async def test_asynchronous_application_follows_its_server(consul, site):
    async def has_status(status):
        return (await consul.client.agent.health("web")).status == status

    async with WebService("web", id="web", port=site.port, url=consul.url).lifespan():
        assert await has_status("critical")
        with site.serving():
            await eventually(lambda: has_status("passing"))
            site.statuses = [503]
            await eventually(lambda: has_status("critical"))


@pytest.mark.parametrize("status", [301, 400, 401, 404, 429, 501, None])
def test_page_without_a_server_error_passes(consul, site, status, monkeypatch):
    monkeypatch.setattr(self_check, "RESPONSE_TIMEOUT_S", 0.05 if status is None else PATIENCE_S)
    site.statuses = [status]
    with site.serving(), worker(consul, site):
        await_status(consul, "passing")
        site.await_requests(self_check.FAILURES_MIN + 1)
        assert heartbeat(consul)[0] == "passing"


def test_occasional_errors_do_not_count(consul, site, caplog):
    site.statuses = [200, 500, 500, 200, 500, 500, 200]
    with site.serving(), worker(consul, site):
        site.await_requests(8)
    assert "not in discovery" not in caplog.text


def test_server_errors_are_noticed_over_https(consul, site, tmp_path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files = ServerFiles(tmp_path)
    context.load_cert_chain(files.certificate, files.key)
    site.socket = context.wrap_socket(site.socket, server_side=True)
    with site.serving(), worker(consul, site):
        await_status(consul, "passing")
        site.statuses = [500]
        await_status(consul, "critical", "status 500")


def test_port_with_another_protocol_is_no_evidence():
    def greet():
        for _ in ("HTTP", "HTTPS"):
            with listener.accept()[0] as connection:
                connection.sendall(b"220 ready\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=greet)).start()
        request = self_request.SelfRequest(listener.getsockname()[1], only_connects=False)
        assert request.send("127.0.0.1", PATIENCE_S) is self_request.Outcome.UNKNOWN
        thread.join()


def test_django_is_asked_by_an_allowed_name(consul, site, monkeypatch):
    settings = SimpleNamespace(configured=True, ALLOWED_HOSTS=[".shop.example"])
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    with site.serving(), worker(consul, site):
        await_status(consul, "passing")
    assert set(site.hosts) == {"shop.example"}


def test_heartbeat_alone_needs_no_server(consul, site, monkeypatch):
    with worker(consul, site, checks=[]):
        assert heartbeat(consul)[0] == "passing"
    with WebService("web", id="web", port=site.port, url=consul.url).running():
        assert heartbeat(consul)[0] == "passing"
    monkeypatch.setattr(web_service, "PYTEST_PLUGIN", pytest_plugin.__name__)
    with worker(consul, site):
        assert heartbeat(consul)[0] == "passing"


def test_new_worker_adopts_the_verdict(consul, site, monkeypatch):
    site.statuses = [500]
    with site.serving(), ExitStack() as workers:
        workers.enter_context(worker(consul, site))
        await_status(consul, "critical", "status 500")
        workers.enter_context(worker(consul, site))
        assert "status 500" in heartbeat(consul)[1]


def test_replacement_of_the_only_worker_keeps_the_instance_passing(consul, site, monkeypatch):
    with site.serving():
        with worker(consul, site) as service:
            await_status(consul, "passing")
            service.registration._is_handed_over = True
        site.statuses = [None]  # the new worker is still importing the application
        with worker(consul, site):
            assert heartbeat(consul)[0] == "passing"


def test_worker_that_is_replaced_after_its_first_request_reports_the_verdict(consul, site, monkeypatch):
    monkeypatch.setattr(registration, "STARTUP_POLL_S", 2 * PATIENCE_S)  # no heartbeat is due before the exit
    monkeypatch.setattr(registration, "LAST_VERDICT_S", PATIENCE_S)
    with site.serving(), worker(consul, site, ttl="1h") as service:
        wait_for(lambda: site.hosts, "the request")
        service.registration._is_handed_over = True
    assert heartbeat(consul)[0] == "passing"


@pytest.mark.consul(acl=ACL)
def test_token_needs_no_permission_beyond_its_service(consul, site, caplog):
    consul.client.acl.create_policy("web", 'service "web" { policy = "write" }')
    token = consul.client.acl.create_token(policies=["web"])
    with worker(consul, site, token=token.secret):
        await_status(consul, "passing")
        assert "cannot check that it listens there" in caplog.text
        site.statuses = [500]
        with site.serving():
            await_status(consul, "critical", "status 500")


def test_page_that_stays_slow_is_requested_less_often(monkeypatch):
    monkeypatch.undo()
    check = self_check.SelfCheck(Connection("http://127.0.0.1:1"), {"ID": "web", "Port": 80})
    assert [check._pause_after(duration_s) for duration_s in (10, 0.01, 1, 1, 10, 10)] == [5, 5, 5, 20, 20, 60]


# --- silence ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(self_check, "SILENCE_S", 0.2)
    monkeypatch.setattr(self_check, "SLOWNESS_RATIO", 0)
    monkeypatch.setattr(self_check, "RESPONSE_TIMEOUT_S", PATIENCE_S)


@pytest.mark.gate
@pytest.mark.parametrize("silence", [None, "drop"])
def test_instance_that_has_served_is_critical_while_it_answers_nothing(consul, site, impatient, silence):
    with site.serving(), worker(consul, site):
        await_status(consul, "passing")
        site.statuses = [silence]
        await_status(consul, "critical", "gets no response")
        site.await_requests(3)
        assert heartbeat(consul)[0] == "critical"
        site.statuses = [200]
        await_status(consul, "passing")


def test_failing_instance_does_not_return_by_dropping_connections(consul, site):
    site.statuses = [500]
    with site.serving(), worker(consul, site):
        await_status(consul, "critical", "status 500")
        site.statuses = ["drop"]
        site.await_requests(3)
        assert heartbeat(consul)[0] == "critical"


@pytest.mark.gate
def test_silence_outlasts_the_only_worker_but_not_the_instance(consul, site, impatient, monkeypatch):
    with site.serving():
        with worker(consul, site) as service:
            await_status(consul, "passing")
            service.registration._is_handed_over = True
        site.statuses = [None]
        monkeypatch.setattr(self_check, "RESPONSE_TIMEOUT_S", 0.05)
        for is_last in (False, True):
            with worker(consul, site) as service:
                await_status(consul, "critical", "gets no response")
                service.registration._is_handed_over = not is_last
        with worker(consul, site):  # a new instance, whose port may speak another protocol
            await_status(consul, "passing")


@pytest.mark.gate
def test_late_response_counts_and_one_stuck_request_does_not(consul, site, monkeypatch, caplog):
    monkeypatch.setattr(self_check, "SILENCE_S", 3.0)
    with site.serving(), worker(consul, site):
        await_status(consul, "passing")
        monkeypatch.setattr(self_check, "RESPONSE_TIMEOUT_S", 0.02)
        site.statuses = [None, 200]
        site.await_requests(3)
        site.delay_s = 0.3
        site.await_requests(3)
        assert heartbeat(consul)[0] == "passing"
    assert "not in discovery" not in caplog.text


def test_slow_page_gets_more_patience():
    assert [self_check._Schedule(duration_s=seconds).patience_s for seconds in (0.01, 18, 40)] == [55, 55, 120]


# --- sidecars --------------------------------------------------------------------------------------------------------


@needs_loopback_addresses
def test_loopback_listener_passes_only_behind_its_own_sidecar(consul):
    def register_sidecar(name, port):
        proxy = {"DestinationServiceName": name, "LocalServicePort": port, "LocalServiceAddress": "127.0.0.1"}
        body = {"Name": "sidecar", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
        request = Request(f"{consul.url}/v1/agent/service/register", json.dumps(body).encode(), method="PUT")
        urlopen(request).close()

    with Site("127.0.0.1", [200]) as site, site.serving(), worker(consul, site, address="127.0.0.77"):
        register_sidecar("db", site.port)
        await_status(consul, "critical", "refuses connections")
        register_sidecar("web", site.port)
        await_status(consul, "passing")
        site.statuses = [500]
        await_status(consul, "critical", "status 500")
        site.statuses = [200]
        register_sidecar("web", site.port + 1)
        await_status(consul, "critical", "refuses connections")

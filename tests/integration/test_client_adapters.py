"""Service names as hosts in httpx and requests, and settings from keys."""

import pickle
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
import requests
from pydantic import BaseModel
from pydantic_settings import BaseSettings
from urllib3 import Retry

from pyconsul_agent import ConfigError, Consul, NoAnswer, sync
from pyconsul_agent.api.balancing import discovery
from pyconsul_agent.env.embedded.loop_thread import LoopThread

URL = "http://web.service.consul"
CONNECT_ERRORS = (httpx.ConnectError, requests.ConnectionError)
BROKEN = (httpx.RemoteProtocolError, httpx.ReadError, requests.ConnectionError)


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen.append((self.command, self.headers["Host"], self.path, body))
        if self.server.answers:
            self.server.credentials.append(self.headers["Proxy-Authorization"])
            self.send_response({"/old": 302, "/busy": 503}.get(self.path, 200))
            self.send_header("Location", "/new")
            self.send_header("Content-Length", "0")
            self.end_headers()

    do_GET = do_PUT = do_POST = answer

    def log_message(self, *_):
        pass


@pytest.fixture
def client(consul):
    with sync.Consul(consul.url) as client:
        yield client


@pytest.fixture
def instance(client, monkeypatch):
    """Adds an instance of `web` and returns the requests that it sees. Instances are tried in the order of adding."""
    ports = []
    monkeypatch.setattr(
        discovery.Destinations,
        "_weighted_order",
        lambda found: sorted(found._all, key=lambda destination: ports.index(destination[1])),
    )
    with ExitStack() as stack:

        def add(kind="answers", *, address="127.0.0.1", tls=None, tags=()):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False))
            server.seen, server.answers, server.credentials = [], kind == "answers", add.credentials
            server.socket.bind(("127.0.0.1", 0))
            ports.append(server.socket.getsockname()[1])
            if kind != "refuses":
                server.server_activate()
            if kind not in ("refuses", "stalls"):
                if tls:
                    server.socket = tls.wrap_socket(server.socket, server_side=True)
                threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
                stack.callback(server.shutdown)
            client.agent.register("web", id=str(ports[-1]), address=address, port=ports[-1], tags=tags)
            next(found for found in client.watch_instances("web", timeout=30) if len(found) == len(ports))
            return server.seen

        add.credentials = []
        yield add


@pytest.fixture(params=["httpx", "async httpx", "requests"])
def send(request, client):
    def by_httpx(method, url, body=None, ca=None):
        with httpx.Client(
            transport=client.httpx_transport(verify=make_client_context(ca)), follow_redirects=True
        ) as http:
            return http.request(method, url, content=body, timeout=30)

    async def by_async_httpx(method, url, body=None, ca=None):
        async def chunks():
            for chunk in body:
                yield chunk

        content = body if isinstance(body, bytes | None) else chunks()
        async with Consul(client.url) as consul:
            transport = consul.httpx_transport(verify=make_client_context(ca))
            async with httpx.AsyncClient(transport=transport, follow_redirects=True) as http:
                return await http.request(method, url, content=content, timeout=30)

    def by_requests(method, url, body=None, ca=None):
        with requests.Session() as http:
            http.mount(url.partition("//")[0] + "//", client.requests_adapter())
            return http.request(method, url, data=body, verify=ca or True, timeout=(29, 30))

    if request.param != "async httpx":
        yield by_httpx if request.param == "httpx" else by_requests
        return
    with closing(LoopThread("httpx")) as thread:
        yield lambda *arguments, **kwargs: thread.run(by_async_httpx(*arguments, **kwargs))


def make_client_context(ca):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca:
        context.load_verify_locations(ca)
    return context


def test_redirect_keeps_consul_host_name_and_tagged_instance(send, instance):
    other, tagged = instance(), instance(tags=["v2"])
    assert str(send("GET", "http://v2.web.service.dc1.consul/old").url) == "http://v2.web.service.dc1.consul/new"
    assert (other, tagged) == ([], [("GET", "v2.web.service.dc1.consul", path, b"") for path in ("/old", "/new")])


def test_tag_may_contain_dots(send, instance):
    other, tagged = instance(tags=["2"]), instance(tags=["v1.2"])
    assert send("GET", "http://v1.2.web.service.consul/").status_code == 200
    assert (len(other), len(tagged)) == (0, 1)


def test_locality_names_work_as_hosts(send, instance, client):
    other, fully_tagged = instance(tags=["a"]), instance(tags=["a", "b"])
    client.catalog.register("aaa", "127.0.0.1", service="far", port=1)
    for host in ("b.a.web.tagged", "b.a.web.tagged.dc1", "b.web.local", "b.web.nearest"):
        assert send("GET", f"http://{host}.consul/").status_code == 200
    assert (len(other), len(fully_tagged)) == (0, 4)
    for host in ("far.local", "none.nearest"):
        with pytest.raises(CONNECT_ERRORS, match="no instance is passing"):
            send("GET", f"http://{host}.consul/")
    assert not discovery.is_service("db.node.local.consul")


def test_pickled_session_resolves_services(client, instance):
    instance()
    with requests.Session() as session:
        session.mount("http://", client.requests_adapter())
        with pickle.loads(pickle.dumps(session)) as copy:
            assert copy.get(URL, timeout=30).status_code == 200
    assert "watch of a service" not in [thread.name for thread in threading.enumerate()]


def test_connect_failure_retries_any_request(send, instance):
    instance("refuses", address="not:an:address" + "x" * 64)
    for _ in range(discovery.SENDS_MAX):
        instance("refuses")
    healthy = instance()
    assert send("POST", URL, b"order").status_code == 200
    assert healthy == [("POST", "web.service.consul", "/", b"order")]


def test_only_idempotent_replayable_requests_are_resent(send, instance):
    broken, healthy = instance("hangs up"), instance()
    for method, body in (("POST", b"order"), ("PUT", iter([b"stream"]))):
        with pytest.raises(BROKEN):
            send(method, URL, body)
    assert (len(broken), healthy) == (2, [])
    assert send("PUT", URL, b"state").status_code == 200
    assert healthy == [("PUT", "web.service.consul", "/", b"state")]


def test_failing_request_tries_three_instances(send, instance):
    request_logs = [instance("hangs up") for _ in range(4)]
    with pytest.raises(BROKEN):
        send("GET", URL)
    assert [len(request_log) for request_log in request_logs] == [1, 1, 1, 0]


def test_discovery_failure_raises_library_error_with_cause(send, consul):
    assert send("GET", f"{consul.url}/v1/status/leader").status_code == 200
    with pytest.raises(CONNECT_ERRORS, match=r"web\.service\.consul: no instance is passing"):
        send("GET", URL)
    consul.kill()
    with pytest.raises(CONNECT_ERRORS) as exc_info:
        send("GET", URL)
    assert isinstance(exc_info.value.__cause__, NoAnswer)


def test_requests_bypasses_environment_proxy(client, instance, monkeypatch):
    instance()
    with socket.socket() as proxy, requests.Session() as http:
        proxy.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        http.mount("http://", client.requests_adapter())
        assert http.get(URL).status_code == 200


def test_redirect_does_not_leak_proxy_password(client, instance, monkeypatch):
    instance()
    monkeypatch.setenv("http_proxy", "http://user:password@127.0.0.1:1")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with make_session(client) as http:
        assert http.get(f"{URL}/old").status_code == 200
    assert instance.credentials == [None, None]


def make_session(client, **options):
    session = requests.Session()
    for scheme in ("http://", "https://"):
        session.mount(scheme, client.requests_adapter(**options))
    return session


@pytest.mark.parametrize(("method", "count", "sends"), [("GET", 6, [1, 1, 1]), ("GET", 1, [3]), ("POST", 2, [1])])
@pytest.mark.parametrize("retries", [2, 10])
def test_attempt_limit_overrides_max_retries(client, instance, retries, method, count, sends):
    request_logs = [instance("hangs up") for _ in range(count)]
    with make_session(client, max_retries=retries) as http, pytest.raises(BROKEN):
        http.request(method, URL)
    assert [len(request_log) for request_log in request_logs if request_log] == sends


def test_status_retry_uses_next_instance_within_limit(client, instance):
    request_logs = [instance() for _ in range(4)]
    retries = Retry(10, status_forcelist=[503])
    with make_session(client, max_retries=retries) as http, pytest.raises(requests.exceptions.RetryError):
        http.get(f"{URL}/busy")
    with make_session(client, max_retries=retries.new(total=1, raise_on_status=False)) as http:
        assert http.get(f"{URL}/busy").status_code == 503
    assert [len(request_log) for request_log in request_logs] == [2, 2, 1, 0]


def test_requests_tries_no_other_instance_after_a_read_timeout(client, instance):
    _, other = instance("stalls"), instance()
    with make_session(client) as http, pytest.raises(requests.ReadTimeout):
        http.get(URL, timeout=(30, 0.05))
    assert other == []


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    for words in ("ca create", "cert create -server -additional-dnsname web.service.consul"):
        code = f"import sys; from pyconsul_agent.__main__ import main; import os; os.chdir({str(folder)!r}); main()"
        subprocess.run([sys.executable, "-c", code, "tls", *words.split()], check=True, capture_output=True)
    return folder


def test_certificate_is_verified_against_service_name(send, instance, certificates):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates / "dc1-server-consul-0.pem", certificates / "dc1-server-consul-0-key.pem")
    instance(tls=tls, tags=["v2"])
    ca = str(certificates / "consul-agent-ca.pem")
    assert send("GET", "https://web.service.consul", ca=ca).status_code == 200
    with pytest.raises(CONNECT_ERRORS, match=r"v2\.web\.service\.consul"):
        send("GET", "https://v2.web.service.consul", ca=ca)


@pytest.mark.heavy
def test_requests_fails_over_after_hung_handshake(client, instance, certificates):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates / "dc1-server-consul-0.pem", certificates / "dc1-server-consul-0-key.pem")
    _, healthy = instance("stalls"), instance(tls=tls)
    with make_session(client) as http:
        http.post("https://web.service.consul", verify=str(certificates / "consul-agent-ca.pem"), timeout=(2, 30))
    assert len(healthy) == 1


class Database(BaseModel):
    host: str
    port: int | None = 5432


def load_settings(client, **config):
    class Settings(BaseSettings, env_prefix="SHOP_", env_parse_none_str="null", **config):
        color: str = "none"
        debug: bool = False
        databases: dict[str, Database] | None = None
        zones: tuple[str, ...] = ()
        database: Database | None = None

        @classmethod
        def settings_customise_sources(cls, settings_cls, init_settings, env_settings, **_):
            return init_settings, env_settings, client.settings_source(settings_cls, "shop")

    return Settings()


def test_settings_source_parses_nested_keys_and_environment_overrides_it(client, monkeypatch):
    assert load_settings(client).color == "none"
    keys = {"shop/": "", "shop/Color": "\ufeffblue", "shop/zones": '["a"]', "shop/database/host": "db", "shop/x": "1"}
    for key, value in {**keys, "shop/database/port": "null", "shopping/color": b"\xff"}.items():
        client.kv.put(key, value)
    expected = {"color": "blue", "zones": ("a",), "database": {"host": "db", "port": None}}
    assert load_settings(client).model_dump(exclude_unset=True) == expected
    monkeypatch.setenv("SHOP_COLOR", "red")
    assert load_settings(client).color == "red"


def test_settings_source_reads_deep_keys_and_trims_single_line_values(client):
    keys = {"debug": "true\n", "color": "a\nb\n", "databases": "", "databases/a": "", "databases/a/host": "db\r\n"}
    for key, value in keys.items():
        client.kv.put(f"shop/{key}", value)
    expected = {"debug": True, "color": "a\nb\n", "databases": {"a": {"host": "db"}}}
    knows_depth = "env_nested_max_split" in BaseSettings.model_config
    settings = load_settings(client, **({"env_nested_max_split": 1} if knows_depth else {}))
    assert settings.model_dump(exclude_unset=True) == expected


def test_unreadable_settings_error_names_key(client, consul):
    client.kv.put("shop/color", "blue".encode("utf-16"))
    with pytest.raises(ConfigError, match="shop/color is not UTF-8"):
        load_settings(client)
    client.kv.put("shop/COLOR", "red")
    with pytest.raises(ConfigError, match="shop/COLOR and shop/color are the same setting"):
        load_settings(client)
    consul.kill()
    with pytest.raises(NoAnswer):
        load_settings(client)


@pytest.fixture
def httpx2():
    return pytest.importorskip("httpx2", reason="needs the httpx2 extra")


def test_httpx2_fails_over_and_raises_its_own_errors(client, instance, httpx2):
    instance("refuses")
    seen = instance()
    with httpx2.Client(transport=client.httpx2_transport(), timeout=30) as http:
        assert http.put(f"{URL}/a", content=b"1").status_code == 200
        with pytest.raises(httpx2.ConnectError, match="missing"):
            http.get("http://missing.service.consul")
    with httpx.Client(transport=client.httpx_transport(), timeout=30) as http:
        assert http.get(f"{URL}/b").status_code == 200
    assert seen == [("PUT", "web.service.consul", "/a", b"1"), ("GET", "web.service.consul", "/b", b"")]


def test_async_httpx2_fails_over(client, instance, httpx2):
    async def get():
        async with Consul(client.url) as consul, httpx2.AsyncClient(transport=consul.httpx2_transport()) as http:
            return await http.get(URL, timeout=30)

    instance("refuses")
    instance()
    with closing(LoopThread("httpx2")) as thread:
        assert thread.run(get()).status_code == 200


@pytest.mark.parametrize(
    ("module", "extra", "call"),
    [
        ("httpx2", "httpx2", lambda client: client.httpx2_transport()),
        ("httpx", "httpx", lambda client: client.httpx_transport()),
        ("requests", "requests", lambda client: client.requests_adapter()),
        ("pydantic_settings", "settings", lambda client: client.settings_source(BaseSettings, "shop")),
    ],
)
def test_missing_library_error_names_extra(module, extra, call, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    for name in [name for name in sys.modules if name.startswith("pyconsul_agent.") and name.endswith(f".for_{extra}")]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(ModuleNotFoundError, match=rf"{module} is not installed: .*pyconsul-agent\[{extra}\]"):
        call(sync.Consul("http://127.0.0.1:1"))


@pytest.mark.gate
def test_libraries_are_imported_lazily():
    code = "import sys; from pyconsul_agent import WebService, sync; sync.Consul; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout.split()
    assert not {"aiohttp", "httpx", "requests", "pydantic"} & set(modules)

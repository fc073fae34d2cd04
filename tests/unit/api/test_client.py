"""The client as a whole: every route, both forms, threads and forks, the environment, imports."""

import ast
import asyncio
import http.client
import inspect
import os
import pickle
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

import pyconsul_agent
from pyconsul_agent import ConfigError, Consul, sync
from pyconsul_agent.api.caller import Caller, run_blocking
from pyconsul_agent.api.connection import from_environment
from pyconsul_agent.api.errors import error_for_response, no_response_error
from pyconsul_agent.api.operations import Group, call_of
from pyconsul_agent.api.watching import Watch

ROOT = Path(__file__).resolve().parents[3]
WITHOUT_A_CALL = {
    r"/acl/(clone|create|destroy|info|list|update|rules)": "the ACL system of before 1.4",
    r"/connect/intentions/…|POST /v1/connect/intentions$": "intentions by ID, which those by name replace",
    r"/agent/check/(pass|warn|fail)|/catalog/node/|/templated-policy/name": "another call does the same",
    r"/agent/(monitor|metrics/stream)": "the answer has no end",
    r"/agent/connect/(authorize|ca/roots)": "`consul.tls` asks it",
    r"/internal/|POST /v1/discovery-chain|/coordinate/update": "for agents, proxies and tools",
    r"/status/diagnosis|/health/external": "for `troubleshoot` and the web interface",
    r"/operator/enrollment/": "for the `cluster` commands and the web interface",
    r"/operator/(node/|notifications/)|/changes/kept|/status/problems": "for operators' commands",
    r"PUT /v1/kv-expiry/": "`kv.put` calls it when it is given `expire_after`",
    r"/imported-services": "`peerings.all` has the imports of each peering",
    r"/exported-services": "`config.get` reads the entry that has the exports",
}
ID = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
SAMPLES = {
    "check": pyconsul_agent.Check.ttl(1),
    "status": "passing",
    "archive": b"",
    "index": 1,
    "operations": [],
    "name_or_id": ID,
}
VARIANTS = {
    "via": ["connect", "ingress"], "connect": [True], "name_or_id": ["x"], "node": ["x"], "service_id": ["x"],
}  # fmt: skip


def requests_of_all_operations():
    consul = Consul("localhost")
    for group in (consul, *(attribute for attribute in vars(consul).values() if isinstance(attribute, Group))):
        for _, method in inspect.getmembers(group, lambda member: hasattr(member, "_build")):
            parameters = inspect.signature(method).parameters
            required_names = [
                name for name, p in parameters.items() if p.default is p.empty and p.kind != p.VAR_KEYWORD
            ]
            arguments = {name: SAMPLES.get(name, "x") for name in required_names}
            if "service_id" in parameters and "service" in parameters:
                arguments["service"] = "x"
            for variant in ({}, *({name: v} for name in parameters for v in VARIANTS.get(name, ()))):
                call = call_of(method, **{**arguments, **variant})
                yield f"{call.method} {call.path}"


def test_every_route_has_typed_method_or_exemption():
    routes = re.findall(r"^\| `(\w+ /v1/\S+)`", (ROOT / "docs/reference/http.md").read_text(), re.MULTILINE)
    longest_first = sorted(routes, key=len, reverse=True)
    covered_routes = {
        next(route for route in longest_first if re.fullmatch(route.replace("…", ".*"), request))
        for request in requests_of_all_operations()
    }
    exempt_routes = {route for route in routes if any(re.search(pattern, route) for pattern in WITHOUT_A_CALL)}
    assert set(routes) - covered_routes == exempt_routes


def test_sync_and_async_signatures_match():
    names = {name for name in dir(Consul("localhost")) if name[0] != "_"} - {"aclose", "connector", "resolver"}
    only_blocking = {"close", "requests_adapter", "settings_source"}
    assert names | only_blocking == {name for name in dir(sync.Consul("localhost")) if name[0] != "_"}
    for name in (name for name in names if callable(getattr(Consul, name))):
        one, other = (list(inspect.signature(getattr(kind, name)).parameters) for kind in (Consul, sync.Consul))
        assert one == other


def test_every_exported_name_exists():
    for module in (pyconsul_agent, sync):
        assert all(getattr(module, name) is not None for name in module.__all__)


@pytest.mark.gate
def test_client_is_thread_safe_and_starts_no_threads(consul):
    before = set(threading.enumerate())
    with sync.Consul(consul.url) as client:
        assert client.kv.get("a") is None and set(threading.enumerate()) <= before
        with ThreadPoolExecutor(4) as pool:
            values = list(pool.map(lambda key: client.kv.put(key, key) and client.kv.get(key), map(str, range(50))))
        assert values == list(map(str, range(50)))
        consul.restart()
        assert client.kv.put("a", "a connection that Consul has closed is not used")


def run(code, **environ):
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        env={**os.environ, **environ},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


FORK = """
import os
import pickle
from pyconsul_agent.sync import Consul
consul = Consul()
with consul.lock("job", interrupt=False) as lock, consul.registered("web"):
    pid = os.fork()
    for number in range(50):
        assert consul.kv.put(str(pid), str(number)) and consul.kv.get(str(pid)) == str(number)
    assert lock.held == bool(pid)
    if pid:
        assert os.waitpid(pid, 0)[1] == 0
        assert consul.kv.entry("job").session == lock.session and consul.agent.service("web")
"""
WINDOWS = """
import asyncio, os, select, signal, socket, sys, time
for name in "fcntl grp pwd resource syslog termios uvloop".split():
    sys.modules[name] = None
for module, names in (
    (os, "fork register_at_fork O_PATH O_CLOEXEC getuid killpg"), (socket, "AF_UNIX"), (select, "poll epoll"),
    (signal, "SIGHUP SIGKILL SIGUSR1"), (time, "clock_gettime CLOCK_BOOTTIME"),
):
    for name in names.split():
        vars(module).pop(name, None)
from pyconsul_agent import Consul, WebService, sync
with sync.Consul() as consul, consul.lock("job", interrupt=False):
    assert consul.kv.put("a", "1")
"""
COMMAND = """
import sys
from pyconsul_agent.cli.main import main
from pyconsul_agent.cli.commands import kv, lock
print(sorted({"asyncio", "aiohttp"} & set(sys.modules)))
"""


@pytest.mark.gate
def test_forked_child_shares_no_connections_locks_or_registrations(consul):
    run(FORK, **consul.env)


@pytest.mark.gate
def test_client_needs_no_unix_only_modules(consul):
    run(WINDOWS, **consul.env)


@pytest.mark.gate
def test_commands_import_no_event_loop():
    assert ast.literal_eval(run(COMMAND)) == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_token_file_takes_precedence_and_must_not_be_empty(tmp_path, encoding):
    file = tmp_path / "token"
    file.write_text("secret\r\n", encoding)
    assert from_environment({"CONSUL_HTTP_TOKEN_FILE": str(file), "CONSUL_HTTP_TOKEN": "other"}).token == "secret"
    file.write_text("\r\n", encoding)
    with pytest.raises(ConfigError, match=r"CONSUL_HTTP_TOKEN_FILE: \S+ is empty"):
        from_environment({"CONSUL_HTTP_TOKEN_FILE": str(file)})


def test_url_password_becomes_header_and_is_hidden():
    for connection in (from_environment({"CONSUL_HTTP_AUTH": "a:b"}, "host"), from_environment({}, "http://a:b@host")):
        assert (connection.url, connection.headers) == ("http://host", {"Authorization": "Basic YTpi"})


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("http://a:secret/b@host:8500", "%2F"),
        ("a:/secret@host", "%2F"),
        ("http://a:b@c/secret@host", "%2F"),
        ("http://host:8500?token=secret", "CONSUL_HTTP_TOKEN"),
        ("host/consul?dc=a&token=secret", "CONSUL_HTTP_TOKEN"),
    ],
)
def test_misplaced_url_secret_is_rejected_and_hidden(url, advice):
    with pytest.raises(ConfigError, match=advice) as exc_info:
        from_environment({}, url)
    assert "secret" not in str(exc_info.value)


@pytest.mark.parametrize("url", ["http://host/a@b", "http://host:8500/a@b", "http://[::1]/a@b"])
def test_path_may_contain_at_sign(url):
    assert from_environment({}, url).url == url


def test_errors_omit_html_bodies():
    assert "<" not in str(error_for_response("GET", "/v1/kv/a", 502, b"<html>Bad Gateway</html>"))
    assert isinstance(
        error_for_response("GET", "/v1/kv/a", 500, b"rpc error making call: No cluster leader"), pyconsul_agent.NoLeader
    )


def test_non_consul_response_is_error():
    consul, reply = Consul("localhost"), pyconsul_agent.Reply
    assert call_of(consul.kv.entries).result(reply(404, 7, b"")) == []
    with pytest.raises(pyconsul_agent.NotFound):
        call_of(consul.kv.entries).result(reply(404, 0, b"default backend - 404"))
    for call in (call_of(consul.agent.register, "web"), call_of(consul.snapshots.save)):
        with pytest.raises(pyconsul_agent.APIError, match="status 200 with a web page"):
            call.result(reply(200, 0, b"<html>Please log in</html>"))


def test_unsupported_dc_argument_is_rejected():
    consul = Consul("localhost")
    operator = consul.operator
    no_arg_methods = consul.catalog.datacenters, operator.keyrings, operator.wan_coordinates, operator.usage
    one_arg_methods = operator.install_key, operator.use_key, operator.remove_key, operator.transfer_leadership
    for method, *arguments in [*zip(no_arg_methods), *((method, "x") for method in one_arg_methods)]:
        with pytest.raises(ValueError, match="does not support dc"):
            call_of(method, *arguments, dc="dc2")


def test_key_with_dot_segments_raises_value_error():
    with pytest.raises(pyconsul_agent.BadRequest, match="between slashes") as caught:
        call_of(Consul("localhost").kv.get, "a/../b")
    assert isinstance(caught.value, ValueError)


def test_subclass_attributes_override_api_groups():
    class Own(Consul):
        events = property(lambda self: "own events")

        def config(self):
            return "own config"

    subclassed = Own("localhost")
    assert (subclassed.config(), subclassed.events) == ("own config", "own events")
    assert subclassed.catalog is not Consul.catalog


def test_errors_omit_grpc_frames():
    error = no_response_error("http://host:8502", "GET", "/v1/kv/a", http.client.BadStatusLine("\0\0\x06\x04\0"))
    assert str(error) == "http://host:8502 did not respond: that port does not speak HTTP/1"


@pytest.mark.parametrize("number", [-1, 2**64, 1.5, True, [0], "x"])
def test_out_of_range_index_or_flags_are_rejected(number):
    for name in ("cas", "flags"):
        with pytest.raises((TypeError, ValueError), match=f"^{name} must be"):
            call_of(Consul("localhost").kv.put, "a", "1", **{name: number})
        with pytest.raises((TypeError, ValueError), match=f"^{name} must be"):
            pyconsul_agent.Txn.put("a", "1", **{name: number})


def test_checks_from_a_generator_are_registered():
    checks = (pyconsul_agent.Check.ttl(ttl) for ttl in (1, 2))
    assert call_of(Consul("localhost").agent.register, "web", checks=checks).body.count(b'"TTL"') == 2


def test_service_that_cannot_be_deregistered_is_rejected():
    with pytest.raises(ValueError, match="does not accept a name"):
        call_of(Consul("localhost").agent.register, "web", id="..")


def test_used_sync_client_is_picklable(consul):
    with sync.Consul(consul.url) as client:
        client.kv.put("a", "1")
        copy = pickle.loads(pickle.dumps(client))
    with copy:
        assert copy.kv.get("a") == "1"


def test_class_mock_includes_group_methods():
    blocking, async_client = (mock.create_autospec(kind, instance=True) for kind in (sync.Consul, Consul))
    blocking.kv.get.return_value = async_client.kv.get.return_value = "blue"
    assert blocking.kv.get("a", stale=True) == asyncio.run(async_client.kv.get("a")) == "blue"
    with pytest.raises(TypeError):
        blocking.kv.put("a")


def test_mocked_sleep_does_not_spin_renewals(consul):
    async def hold():
        async with Consul(consul.url) as client, client.registered("web"), client.lock("a"):
            await client.kv.put("b", "1")

    with mock.patch("asyncio.sleep") as sleep:
        asyncio.run(hold())
    sleep.assert_not_called()


FROZEN = """
from freezegun import freeze_time
with freeze_time("2001-01-01"):
    from pyconsul_agent.api import rows
    from pyconsul_agent.api.endpoints import acl_rows
print(rows.parser_for(acl_rows.Token)({"CreateTime": "2020-01-01T00:00:00Z"}).created.year)
"""


@pytest.mark.gate
def test_timestamps_parse_after_import_under_freezegun():
    assert run(FROZEN).strip() == "2020"


def test_none_argument_means_unset_but_kv_clear_rejects_it(consul):
    with sync.Consul(consul.url) as client, client.registered("web", port=None, meta={"build": None}):
        assert (client.agent.service("web").port, client.agent.service("web").meta) == (0, {"build": ""})
        client.kv.put("a", "1")
        with pytest.raises(TypeError):
            client.kv.clear(None)
        assert [entry.key for entry in client.kv.entries(None)] == ["a"]


def test_watch_repolls_after_restore_with_unchanged_result():
    class Restored(Caller):
        """HashiCorp's Consul, which is restored during the first blocking query."""

        def __init__(self):
            self.time_s, self.asked = 0.0, 0

        def now(self):
            return self.time_s

        async def send(self, method, target, body=b"", timeout_s=None):
            self.asked += 1
            self.time_s += 0 if "index=" not in target else 5 if self.asked == 3 else 60
            return pyconsul_agent.Reply(200, 9, b'["a"]') if self.asked <= 3 else pyconsul_agent.Reply(404, 4, b"")

    caller = Restored()
    watch = Watch(caller, call_of(Consul("localhost").kv.keys))
    assert (run_blocking(watch.next()), run_blocking(watch.next()), caller.time_s) == (["a"], [], 5)

"""The start and stop of web applications. conformance/test_installation.py has real servers."""

import asyncio
import os
import signal
import ssl
import subprocess
import sys
import tempfile
from contextlib import closing

import pytest
from flask import Flask

from pyconsul_agent import Check, ConsulError, WebService, sync
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from tests.support.waiting import eventually


async def test_service_registers_for_each_lifespan(consul, consul_env):
    service = WebService("web", port=80)
    for _ in range(2):
        async with service.lifespan():
            assert list((await service.consul.send("GET", "/v1/agent/services")).json()) == ["web-80"]
        assert (await consul.send("GET", "/v1/agent/services")).json() == {}
        with pytest.raises(ConsulError, match="web has not been started"):
            await service.consul.kv.get("a")


async def test_startup_failure_is_reported_to_server(consul):
    service, incoming, outgoing = WebService("web", port=70000, url=consul.url), asyncio.Queue(), asyncio.Queue()
    incoming.put_nowait({"type": "lifespan.startup"})
    with pytest.raises(ValueError, match="port"):
        await service.asgi(None)({"type": "lifespan"}, incoming.get, outgoing.put)
    assert outgoing.get_nowait()["type"] == "lifespan.startup.failed"


async def test_failed_deregistration_at_shutdown_is_logged(consul, caplog):
    async with WebService("web", url=consul.url).lifespan():
        await consul.kill()
    assert "web could not be deregistered" in caplog.text


async def test_only_last_worker_deregisters_service(consul, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    first, second = (WebService("web", port=80, url=consul.url) for _ in range(2))
    async with first.lifespan():
        with pytest.raises(OSError, match="in use"):
            async with second.lifespan():
                raise OSError("address already in use")
        assert (await first.consul.agent.health("web-80")).status == "passing"
    assert (await consul.send("GET", "/v1/agent/services")).json() == {}
    assert not list(tmp_path.glob("*.lock"))


async def test_dropped_check_stays_if_another_service_has_taken_it(consul, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    moved = Check.ttl("1h", id="moved")
    old = WebService("web", url=consul.url, checks=[Check.ttl("1h"), moved])
    other = WebService("other", url=consul.url, checks=[moved])
    new = WebService("web", url=consul.url)
    async with old.lifespan(), other.lifespan(), new.lifespan():
        assert set(await new.consul.agent.checks()) == {"service:web", "service:other", "moved"}
    assert not list(tmp_path.glob("*.lock*"))


@pytest.mark.parametrize("is_agent_down", [False, True])
async def test_renewals_keep_the_shared_files_from_looking_unused(consul, tmp_path, monkeypatch, is_agent_down):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    async with WebService("web", url=consul.url, ttl=0.15).lifespan():
        files = list(tmp_path.glob("*.lock*"))
        assert sorted(file.suffix for file in files) == [".lock", ".registration"]
        if is_agent_down:
            await consul.kill()
        for file in files:
            os.utime(file, (0, 0))
        await eventually(lambda: all(file.stat().st_mtime > 0 for file in files), "the files are marked")


async def test_service_runs_without_temp_directory_but_cannot_detect_other_workers(
    consul, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    async with WebService("web", url=consul.url).lifespan():
        assert "web cannot detect other workers" in caplog.text
    assert (await consul.send("GET", "/v1/agent/services")).json() == {}


async def test_service_deregisters_before_server_handles_signal(consul):
    service, services_at_signal = WebService("web", url=consul.url), []

    def server(*_):
        with sync.Consul(consul.url) as client:
            services_at_signal.append(list(client.agent.services()))

    before = signal.signal(signal.SIGTERM, server)
    try:
        async with service.lifespan():
            signal.raise_signal(signal.SIGTERM)
            await service.registration.set_status("passing")
            assert (services_at_signal, await service.consul.agent.services()) == ([[]], {})
        assert signal.getsignal(signal.SIGTERM) is server
    finally:
        signal.signal(signal.SIGTERM, before)


WSGI = """
import signal, sys
from pyconsul_agent import WebService, sync
service = WebService("web", url=sys.argv[1])
service.wsgi(None)
assert isinstance(service.consul, sync.Consul)
service.registration.set_status("warning")
print(service.consul.agent.health("web").status, flush=True)
signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.gate
def test_wsgi_uses_sync_client_and_keeps_default_signal_action(consul):
    done = subprocess.run([sys.executable, "-c", WSGI, consul.url], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr, done.returncode) == ("warning\n", "", -signal.SIGTERM)
    assert consul.send("GET", "/v1/agent/services").json() == {}


async def check_status(consul, id="web"):
    check = (await consul.client.agent.checks())[f"service:{id}"]
    return check.status, check.output


async def test_status_survives_renewals_by_other_workers(consul, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    first, second, third = (WebService("web", url=consul.url) for _ in range(3))
    async with first.lifespan(), second.lifespan():
        await second.registration.set_status("critical", "no database")
        async with third.lifespan():
            for worker in (first, third):
                await worker.registration._renew(Caller(consul))
                assert await check_status(consul) == ("critical", "no database")
        (file,) = tmp_path.glob("*.lock")
        left_by_a_crash = file.read_bytes()
    file.write_bytes(left_by_a_crash)
    async with first.lifespan():
        await first.registration._renew(Caller(consul))
        assert await check_status(consul) == ("passing", "")


FORK_SCRIPT = """
import os, sys
from pyconsul_agent import WebService, sync
from pyconsul_agent.api.caller import run_blocking
consul, service = sync.Consul(sys.argv[1]), WebService("web", url=sys.argv[1])
service.wsgi(None)
with consul.registered("plain") as plain:
    for registration in (plain, service.registration):
        if os.fork() == 0:
            registration.set_status("critical")
            os._exit(0)
        assert os.wait()[1] == 0
        run_blocking(registration._renew(registration._caller))
        print(consul.agent.health(registration.id).status)
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.read(reading, 1)
        plain.set_status("passing")
        os._exit(0)
os.write(writing, b".")
assert os.wait()[1] == 0
"""


@pytest.mark.gate
def test_forked_worker_sets_status_without_reregistering(consul):
    words = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_SCRIPT, consul.url]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr, done.returncode) == ("critical\ncritical\n", "", 0)
    assert consul.client.agent.services() == {}


async def test_status_is_not_written_to_reused_descriptor(consul, tmp_path, caplog):
    """As in a child that has closed all that it inherited."""
    service, other = WebService("web", url=consul.url), tmp_path / "other"
    async with service.lifespan():
        with other.open("wb") as file:
            os.dup2(file.fileno(), service.registration._workers._held)
        await service.registration.set_status("critical")
        assert (await check_status(consul), other.read_bytes()) == (("critical", ""), b"")
    assert "web cannot share its status with other workers" in caplog.text


class Overtaken(Caller):
    """Lets `other` run before its next request whose path has `word` is sent."""

    word, other = None, None

    async def send(self, method, target, body=b"", timeout_s=None):
        if self.word and self.word in target:
            self.word = None
            await self.other()
        return await super().send(method, target, body)


async def test_in_flight_update_does_not_overwrite_newer_status(consul):
    caller = Overtaken(consul)
    async with Client(caller).registered("web") as registration:
        caller.word, caller.other = "/update/", lambda: registration.set_status("critical")
        await registration.set_status("warning")
        assert await check_status(consul) == ("critical", "")


@pytest.mark.parametrize("word", ["/update/", "/register"])
async def test_in_flight_update_does_not_undo_deregistration(consul, word):
    caller = Overtaken(consul)
    registration = await Client(caller).registered("web").__aenter__()
    await consul.client.agent.deregister("web")
    caller.word, caller.other = word, registration.__aexit__
    await registration.set_status("warning")
    assert (caller.word, await consul.client.agent.services()) == (None, {})


async def test_extra_checks_are_registered_and_restored(consul):
    checks = [Check.ttl("1h", id="database")]
    service = WebService("web", id="web", port=80, url=consul.url, checks=checks, connect=True)
    async with service.lifespan():
        for _ in range(2):
            assert set(await service.consul.agent.checks()) == {"service:web", "database"}
            await service.consul.agent.deregister("web")
            await service.registration.set_status("passing")
    with pytest.raises(TypeError, match="checks must be a list"):
        consul.client.registered("web", checks=checks[0])


def test_service_uses_client_tls_context():
    context = ssl.create_default_context()
    with closing(WebService("web", url="https://localhost:8501", tls=context)) as service:
        assert service.consul._connection.context() is context


def flask_client(service):
    application = Flask("web")

    @application.get("/")
    def color():
        service.registration.set_status("warning")
        return service.consul.kv.get("color")

    return application.test_client()


def test_app_client_uses_per_test_agent_without_startup(consul, monkeypatch, caplog):
    with closing(WebService("web")) as service, sync.Agent() as other:
        for agent, color in ((consul, "blue"), (other, "red")):
            monkeypatch.setenv("CONSUL_HTTP_ADDR", agent.url)
            agent.kv.put("color", color)
            assert flask_client(service).get("/").text == color
            assert service.consul is service.consul and agent.client.agent.services() == {}
    assert "web has not been started, so it is not registered" in caplog.text


def test_service_starts_and_stops_without_asyncio(consul, consul_env):
    service = WebService("web")
    consul.kv.put("color", "blue")
    with service.running():
        assert flask_client(service).get("/").text == "blue"
        assert consul.client.agent.health("web").status == "warning"
    assert consul.client.agent.services() == {}
    with closing(service):
        service.wsgi(None)
        assert list(consul.client.agent.services()) == ["web"]
    assert consul.client.agent.services() == {}

"""A real gunicorn without --preload: a reload keeps the registration, and a stop or broken code removes it."""

import os
import signal
import subprocess
import sys
import time

import pytest

from pyconsul_agent.api.serving.workers import RELOAD_WAIT_S
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="reloads are detected in /proc")]

APPLICATION = """
import atexit, os, pathlib, time
from pyconsul_agent import Check, WebService

atexit.register(pathlib.Path(f"{os.getpid()}.exited").touch)
pathlib.Path(f"{os.getpid()}.importing").touch()
while os.path.exists("hold"):
    time.sleep(0.02)
assert not os.path.exists("fail-before-registering")
checks = [Check.ttl("1h"), Check.ttl("2h"), Check.ttl("3h", id="ready")]
service = WebService("shop", id="shop", ttl="10m", checks=checks)
application = service.wsgi(lambda environ, start_response: [])
assert not os.path.exists("fail-after-registering")
service.sync_consul.pick("stock")

@atexit.register
def drain():
    if os.path.exists("drain"):
        while os.path.exists("drain"):
            time.sleep(0.02)
        service.registration.set_status("passing")

pathlib.Path(f"{os.getpid()}.ready").touch()
"""


def wait_for_workers(directory, state, count):
    wait_for(lambda: len(list(directory.glob(f"*.{state}"))) == count, f"{count} workers: {state}")


@pytest.fixture
def options():
    return []


@pytest.fixture
def master(consul, consul_env, tmp_path, options):
    consul.service("stock", port=80)
    (tmp_path / "shop.py").write_text(APPLICATION)
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-B", "-m", "gunicorn", "--workers=2", "--bind=127.0.0.1:0", *options, "shop"]
    with subprocess.Popen(command, cwd=tmp_path, env=environ, start_new_session=True) as process:
        try:
            wait_for_workers(tmp_path, "ready", 2)
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def begin_reload(master, directory):
    """Reload, and return when an old worker is gone. The new ones wait until the file `hold` is removed."""
    (directory / "hold").touch()
    master.send_signal(signal.SIGHUP)
    wait_for(lambda: list(directory.glob("*.exited")), "an old worker exits")
    wait_for_workers(directory, "importing", 4)


@pytest.mark.parametrize("kill", [os.kill, os.killpg], ids=["the master", "all processes, as systemd does"])
def test_reload_keeps_maintenance_and_a_stop_right_after_it_deregisters(consul, master, tmp_path, kill):
    assert consul.send("PUT", "/v1/agent/service/maintenance/shop?enable=true").status == 200
    begin_reload(master, tmp_path)
    assert "shop" in consul.client.agent.services()
    (tmp_path / "hold").unlink()
    wait_for_workers(tmp_path, "ready", 4)
    wait_for_workers(tmp_path, "exited", 2)
    assert "_service_maintenance:shop" in consul.client.agent.checks()

    kill(master.pid, signal.SIGTERM)
    wait_for_workers(tmp_path, "exited", 4)
    assert "shop" not in consul.client.agent.services()


def deploy(master, directory, old_text, new_text):
    """Reload with changed code, and wait until only new workers run."""
    assert old_text in APPLICATION
    (directory / "shop.py").write_text(APPLICATION.replace(old_text, new_text))
    master.send_signal(signal.SIGHUP)
    wait_for_workers(directory, "ready", 4)
    wait_for(lambda: len(list(directory.glob("*.exited"))) == 2, "the old workers exit", timeout_s=2 * RELOAD_WAIT_S)


def test_reload_removes_only_the_checks_that_the_code_has_dropped(consul, master, tmp_path):
    assert consul.send("PUT", "/v1/agent/service/maintenance/shop?enable=true").status == 200
    added = b'{"Name": "added", "ServiceID": "shop", "TTL": "1h"}'
    assert consul.send("PUT", "/v1/agent/check/register", added).status == 200
    deploy(master, tmp_path, "checks=checks", "checks=checks[:1]")
    remaining = set(consul.client.agent.checks()) - {"service:stock"}
    assert remaining == {"service:shop", "service:shop:2", "_service_maintenance:shop", "added"}


@pytest.mark.parametrize("arguments", ['id="shop-2"', 'id="shop-2", port=81'])
def test_reload_under_another_id_removes_only_the_old_one(consul, master, tmp_path, arguments):
    assert consul.send("PUT", "/v1/agent/service/register", b'{"Name": "shop", "ID": "other"}').status == 200
    deploy(master, tmp_path, 'id="shop"', arguments)
    assert set(consul.client.agent.services()) == {"stock", "shop-2", "other"}
    assert "ready" in consul.client.agent.checks()


def test_draining_worker_does_not_register_its_old_checks_again(consul, master, tmp_path):
    (tmp_path / "drain").touch()
    (tmp_path / "shop.py").write_text(APPLICATION.replace("checks=checks", "checks=[]"))
    master.send_signal(signal.SIGHUP)
    wait_for_workers(tmp_path, "ready", 4)
    assert consul.send("PUT", "/v1/agent/service/deregister/shop").status == 200
    (tmp_path / "drain").unlink()
    wait_for_workers(tmp_path, "exited", 2)
    assert "ready" not in consul.client.agent.checks()


def test_new_service_that_registers_first_does_not_replace_the_old_one(consul, master, tmp_path):
    assert consul.send("PUT", "/v1/agent/service/maintenance/shop?enable=true").status == 200
    deploy(master, tmp_path, "service = ", 'WebService("admin").wsgi(None); time.sleep(1); service = ')
    assert "_service_maintenance:shop" in consul.client.agent.checks()


def test_reload_during_an_outage_keeps_the_saved_instances(consul, master, tmp_path):
    wait_for(lambda: list(tmp_path.glob("*.instances-*")), "the instances are saved")
    consul.kill()
    begin_reload(master, tmp_path)
    (tmp_path / "hold").unlink()
    wait_for_workers(tmp_path, "ready", 4)


@pytest.mark.parametrize("failure", ["fail-before-registering", "fail-after-registering"])
def test_reload_of_broken_code_deregisters(consul, master, tmp_path, failure):
    begin_reload(master, tmp_path)
    (tmp_path / failure).touch()
    (tmp_path / "hold").unlink()
    wait_for_workers(tmp_path, "exited", 4)
    assert "shop" not in consul.client.agent.services()


@pytest.mark.heavy
def test_reload_that_outlasts_the_old_workers_keeps_the_registration(consul, master, tmp_path):
    begin_reload(master, tmp_path)
    wait_for(lambda: len(list(tmp_path.glob("*.exited"))) == 2, "the old workers exit", timeout_s=2 * RELOAD_WAIT_S)
    assert "shop" in consul.client.agent.services()


@pytest.mark.parametrize("options", [["--reuse-port"]])
def test_old_worker_with_its_own_port_does_not_wait(consul, master, tmp_path):
    started_at = time.monotonic()
    begin_reload(master, tmp_path)
    wait_for_workers(tmp_path, "exited", 2)
    assert time.monotonic() - started_at < RELOAD_WAIT_S
    assert "shop" in consul.client.agent.services()


def test_stop_during_a_reload_deregisters(consul, master, tmp_path):
    begin_reload(master, tmp_path)
    master.terminate()
    (tmp_path / "hold").unlink()
    wait_for_workers(tmp_path, "exited", 4)
    assert "shop" not in consul.client.agent.services()

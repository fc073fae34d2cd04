"""Tests that run the store under gunicorn, with real processes. Run with `pytest`."""

import itertools
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests

from pyconsul_agent import sync

pytestmark = pytest.mark.slow
PATIENCE_S = 90


@pytest.fixture
def client(consul_env):
    with sync.Consul() as client:
        yield client


def until(client, read, argument, wanted):
    return next(value for value in client.watch(read, argument, timeout=PATIENCE_S) if wanted(value))


@pytest.fixture
def serve(client, tmp_path):
    """Provide a function that starts a service and returns its process once it responds and is registered."""
    servers = []

    def serve(name, *options):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port, descriptor = listener.getsockname()[1], listener.fileno()
            words = [sys.executable, "-m", "gunicorn", "--workers=2", f"--bind=fd://{descriptor}", *options]
            environment = {**os.environ, "PORT": str(port), "SETTINGS_COPY": str(tmp_path / "settings.json")}
            environment["HOME"] = str(tmp_path)  # gunicorn creates its control socket there
            server = subprocess.Popen(
                [*words, f"store:{name}()"], cwd=Path(__file__).parent, env=environment, pass_fds=[descriptor]
            )
        servers.append(server)
        requests.get(f"http://127.0.0.1:{port}/", timeout=PATIENCE_S)
        until(client, client.instances, name, lambda found: port in [instance.port for instance in found])
        return server

    yield serve
    for server in servers:
        server.terminate()
    for server in servers:
        server.wait(PATIENCE_S)


def order(client, number):
    with requests.Session() as session:
        session.mount("http://", client.requests_adapter())
        return session.post(f"http://shop.service.consul/orders/{number}", timeout=PATIENCE_S)


def test_workers_sell_no_more_than_the_settings_allow(client, serve):
    client.kv.put("store/settings/capacity", "3")
    client.kv.put("store/settings/currency", "CHF")
    serve("shop", "--preload")
    assert order(client, 0).status_code == 503
    serve("stock", "--preload")
    with ThreadPoolExecutor(4) as pool:
        answers = [answer.json() for answer in pool.map(lambda number: order(client, number), range(8))]
    assert sorted(answer["left"] for answer in answers if "left" in answer) == [0, 1, 2]
    assert answers.count({"error": "sold out", "currency": "CHF"}) == 5


@pytest.mark.parametrize("options", [["--preload"], ["--workers=1"]], ids=["preloaded", "loaded by the worker"])
def test_a_server_leaves_the_catalog_while_it_still_answers_a_request(client, serve, options):
    stock = serve("stock", *options)
    url = f"http://127.0.0.1:{client.instances('stock')[0].port}/reservations/1"
    with ThreadPoolExecutor(1) as pool:
        with client.lock("store/lock", interrupt=False):
            waiting = pool.submit(requests.put, url, timeout=PATIENCE_S)
            next(found for found in client.watch(client.sessions.all, timeout=PATIENCE_S) if len(found) == 2)
            stock.terminate()
            until(client, client.instances, "stock", lambda found: not found)
        assert waiting.result().status_code == 200


def test_a_rolling_restart_fails_no_request(client, serve):
    client.kv.put("store/settings/capacity", "1000000")
    serve("shop", "--preload")
    old = [serve("stock", "--preload"), serve("stock")]
    statuses, numbers, is_over = [], itertools.count(), threading.Event()

    def buy():
        while not is_over.is_set():
            statuses.append(order(client, next(numbers)).status_code)

    with ThreadPoolExecutor(2) as pool:
        customers = [pool.submit(buy) for _ in range(2)]
        try:
            for server in old:
                serve("stock", "--preload")  # first, so that the shop always knows of an instance that stays
                server.terminate()
                assert server.wait(PATIENCE_S) == 0
        finally:
            is_over.set()
    for customer in customers:
        customer.result()
    assert set(statuses) == {200}
    assert len(client.kv.keys("store/reservations/")) == len(statuses)
    assert len(client.instances("stock", passing=False)) == 2

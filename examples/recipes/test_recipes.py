"""Tests the recipes against real servers, through a failover and a Consul outage. Needs PostgreSQL and Redis."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
import redis
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from sqlalchemy import text
from with_grpc import ServiceChannel
from with_redis import redis_for
from with_sqlalchemy import engine_for

from pyconsul_agent import NoInstance, sync

pytestmark = pytest.mark.slow
PATIENCE_S = 90
HOST = "127.0.0.1"


@pytest.fixture
def client(consul_env):
    with sync.Consul() as client:
        yield client


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def until(look):
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        with suppress(redis.ConnectionError):
            if found := look():
                return found
        time.sleep(0.02)
    pytest.fail("timed out")


def free_port():
    with socket.create_server((HOST, 0)) as listener:
        return listener.getsockname()[1]


def start(stack, *command, **options):
    process = stack.enter_context(subprocess.Popen(command, **options))
    stack.callback(process.terminate)
    return process


def start_redis(stack, directory, *options):
    port = free_port()
    start(stack, "redis-server", "--bind", HOST, "--port", str(port), "--save", "", *options, cwd=directory)
    direct = stack.enter_context(redis.Redis(HOST, port))
    until(direct.ping)
    return port, direct


def make_primary(consul, service, port):
    consul.service(service, address=HOST, port=port, tags=["primary"])


def test_sqlalchemy_follows_the_promotion_of_a_standby(consul, client, stack):
    user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    if user:
        shutil.chown(directory, user)
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))

    def run(name, *arguments):
        subprocess.run([programs / name, *arguments], cwd=directory, user=user, check=True)

    def serve(data, port):
        run("pg_ctl", "start", "-D", data, "-l", f"{data}.log", "-o", f"-h {HOST} -p {port} -k {directory}")
        stack.callback(run, "pg_ctl", "stop", "-D", data, "-m", "immediate")

    def insert():
        with engine.begin() as connection:
            connection.execute(text("insert into orders values (1)"))
            return tuple(connection.execute(text("select inet_server_port(), count(*) from orders")).one())

    first, second = free_port(), free_port()
    run("initdb", "--no-sync", "-A", "trust", "-U", "shop", "first")
    serve("first", first)
    engine = engine_for(client, "postgresql+psycopg://shop@/postgres", "db", tag="primary")
    stack.callback(engine.dispose)
    with pytest.raises(NoInstance):
        engine.connect()
    make_primary(consul, "db", first)
    with engine.begin() as connection:
        connection.execute(text("create table orders (id int)"))
    assert insert() == (first, 1)
    run("pg_basebackup", "--no-sync", "-R", "-c", "fast", "-h", HOST, "-p", str(first), "-U", "shop", "-D", "second")
    serve("second", second)
    run("pg_ctl", "promote", "-D", "second")
    make_primary(consul, "db", second)  # the former primary still runs, and the pool has a connection to it
    assert insert() == (second, 2)
    consul.kill()
    engine.dispose()
    assert insert() == (second, 3)


def test_redis_follows_the_promotion_of_a_replica(consul, client, stack, tmp_path):
    first, former = start_redis(stack, tmp_path, "--repl-diskless-sync-delay", "0")
    second, replica = start_redis(stack, tmp_path, "--replicaof", HOST, str(first))
    make_primary(consul, "cache", first)
    cache = stack.enter_context(redis_for(client, "cache", tag="primary"))
    assert cache.incr("visits") == 1
    until(lambda: replica.get("visits"))
    replica.execute_command("REPLICAOF", "NO", "ONE")
    make_primary(consul, "cache", second)
    assert cache.incr("visits") == 2
    consul.kill()
    cache.connection_pool.disconnect()
    assert cache.incr("visits") == 3
    assert (former.get("visits"), replica.get("visits")) == (b"1", b"3")


def test_grpc_moves_on_from_a_critical_instance_and_from_a_dead_one(consul, client, stack):
    def serve(name):
        server, servicer = grpc.server(stack.enter_context(ThreadPoolExecutor(2))), health.HealthServicer()
        servicer.set(name, health_pb2.HealthCheckResponse.SERVING)
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
        port = server.add_insecure_port(f"{HOST}:0")
        server.start()
        stack.callback(server.stop, None)
        return server, consul.service("orders", id=name, address=HOST, port=port)

    def reaches(name):
        """Check that calls reach the named server, which is the only one that recognizes the name."""
        request = health_pb2.HealthCheckRequest(service=name)
        stub: Any = health_pb2_grpc.HealthStub(orders.get())
        return stub.Check(request, timeout=PATIENCE_S).status

    orders = ServiceChannel(client, "orders")
    _, first = serve("first")
    assert reaches("first")
    second, _ = serve("second")
    assert all(reaches("first") for _ in range(10))
    first.set_status("critical")
    assert reaches("second")
    first.set_status("passing")
    assert reaches("second")
    consul.kill()
    second.stop(None).wait()
    with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
        reaches("second")
    orders.avoid()
    assert reaches("first")


def test_one_of_two_celery_beats_sends_tasks_and_the_other_takes_over(client, stack, tmp_path):
    def senders():
        """Return the ID of the process that sent each queued task, oldest first."""
        origins = (json.loads(message)["headers"]["origin"] for message in reversed(broker.lrange("celery", 0, -1)))
        return [int(origin.removeprefix("gen").partition("@")[0]) for origin in origins]

    port, broker = start_redis(stack, tmp_path)
    options = {"cwd": Path(__file__).parent, "env": {**os.environ, "BROKER_URL": f"redis://{HOST}:{port}"}}
    command = [sys.executable, "-m", "celery", "--app", "with_celery_beat", "beat", "--schedule"]
    beats = {beat.pid: beat for beat in (start(stack, *command, tmp_path / name, **options) for name in "ab")}
    until(lambda: len(senders()) >= 6)
    leader = beats.pop(senders()[0])
    assert set(senders()) == {leader.pid}
    leader.terminate()
    assert leader.wait(PATIENCE_S) == 0
    until(lambda: senders()[-1] in beats)
    assert senders() == sorted(senders(), key=lambda pid: pid in beats)

"""The guide for Python applications, followed from top to bottom with real gunicorn, Celery and Redis."""

import threading
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from conformance.apps.bad_days import recipes_python
from conformance.stack.enrolled import LATEST, EnrolledCluster
from conformance.stack.recipes import complete_recipe
from tests.support.processes import ROOT, call
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

REQUEST_EVERY_S = 0.05


def provide_libraries(host):
    """Stand in for the guide's `pip install`, because the machines have no package index."""
    for name in ("gunicorn", "celery", "pytest"):
        variables = f"PYTHONPATH={ROOT}${{PYTHONPATH:+:$PYTHONPATH}} PYTEST_PLUGINS=pyconsul_agent.pytest_plugin"
        host.write(f"bin/{name}", f'#!/bin/sh\n{variables} exec {Path(recipes_python()).with_name(name)} "$@"\n')
        host.path(f"bin/{name}").chmod(0o755)


@contextmanager
def visitors(host):
    """Request both views while the block runs, and count the outcomes."""
    outcomes = Counter()
    is_over = threading.Event()

    def visit():
        with host.inside():
            while not is_over.wait(REQUEST_EVERY_S):
                for path in ("/", "/price"):
                    try:
                        outcomes[call("127.0.0.1", 8000, "GET", path, None, {"Host": "localhost"}).status] += 1
                    except OSError as error:
                        outcomes[repr(error)] += 1

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield outcomes
    finally:
        is_over.set()
        thread.join()


def test_reload_rotation_and_agent_restart_fail_no_request(lan):
    cluster = EnrolledCluster(lan, LATEST)
    server = cluster.servers[0]
    host = cluster.client
    provide_libraries(host)
    host.start("redis", program("redis-server"))
    host.run("id pyconsul || useradd -rU pyconsul")  # as the real `install` does

    def instances():
        return cluster.api("GET /v1/health/service/web?passing")

    def check_application(color):
        page.run("kv put", host, {"blue": color})
        expected = f'{{"color": "{color}"}}\n{color} costs 12\n'
        wait_for(lambda: page.run("curl", host, {"blue": color}) == expected, f"all use {color}", every_s=0.5)
        wait_for(instances, "web is listed")

    with complete_recipe("python-production") as page:
        page.write("web.hcl", server)
        page.run("policy create", server)
        page.run("cp -r", host, {"/path/to/the/clone": str(ROOT)})
        page.run("gunicorn", host)
        page.run("celery --app", host)
        page.run("mkdir pricing", server)
        check_application("blue")

        with visitors(host) as outcomes:
            registered_at = instances()[0]["Service"]["CreateIndex"]
            page.run("kill -HUP", host, {"python3": f"PYTHONPATH={ROOT} {recipes_python()}"})
            wait_for(lambda: host.path("web.log").read_text().count("Worker exiting") == 2, "the old workers exit")
            check_application("green")
            assert instances()[0]["Service"]["CreateIndex"] == registered_at

            old_token = host.path("web.token").read_text().strip()
            page.run("token clone", server)
            page.run("mv new.token", host)
            page.run("token delete", server)
            check_application("red")
            assert server.call("GET /v1/acl/token/self", token=old_token).status == 403

            page.write("/etc/pyconsul.d/https.hcl", host)
            page.run("systemctl restart", host)
            wait_for(lambda: cluster.api("GET /v1/status/leader", at=host), "the agent has rejoined")
            check_application("black")
        print(f"responses: {outcomes}")
        assert set(outcomes) == {200}
        assert "raised unexpected" not in host.path("worker.log").read_text()

        host.run('kill "$(cat web.pid)"')
        wait_for(lambda: not host.path("web.pid").exists(), "gunicorn stops")
        assert cluster.api("GET /v1/agent/services", at=host) == {}
        page.run("cat worker.pid", host)
        page.run("CONSUL_HTTP_ADDR", host)
        page.run("gunicorn", host)
        page.run("celery --app", host)
        check_application("yellow")
        assert "10 passed" in page.run("pytest", host)

"""Tests that web.hcl allows the worker's task, its health and the election, and nothing of another application."""

import pytest
from with_celery import report
from worker_health import Heartbeat, report_exit

from pyconsul_agent import PermissionDenied, sync

TOKENS = {"initial_management": "root", "agent": "root"}
pytestmark = pytest.mark.consul(acl={"enabled": True, "default_policy": "deny", "tokens": TOKENS})


def test_the_task_runs(web_env, pricing):
    assert report() == "white costs 12"


def test_the_worker_is_critical_from_a_crash_until_it_runs_again(web_env, consul):
    def status():
        return consul.client.agent.checks()["web-worker"].status

    report_exit({"SERVICE_RESULT": "exit-code", "EXIT_STATUS": "1"})
    assert status() == "critical"
    Heartbeat()()
    assert status() == "passing"
    report_exit({"SERVICE_RESULT": "success", "EXIT_STATUS": "0"})
    assert status() == "passing"
    report_exit({"SERVICE_RESULT": "oom-kill"})
    assert status() == "critical"


def test_beat_is_elected(web_env):
    with sync.Consul() as client, client.election("beat") as election:
        assert election.wait_elected(timeout=30)


def test_other_keys_are_denied(web_env):
    with sync.Consul() as client, pytest.raises(PermissionDenied):
        client.kv.put("billing/limit", "0")

"""In a cluster that is in use, each outage reaches a real ntfy once and with its reason, and routine work does not."""

import json
import sys
import time

import pytest

from conformance.stack.walk import soon
from pyconsul_agent.ops.monitoring.notifications.messages import ZERO_WIDTH_SPACE
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

NTFY = "10.0.0.1:2586"
AFTER_S = 20
RECEIVER = f'notifications = [{{ url = "http://{NTFY}/pager", format = "ntfy", after = "{AFTER_S}s" }}]'
JOB = """
job "NAME" {
  group "NAME" {
    network {
      port "http" {}
    }
    task "NAME" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "SCRIPT"]
      }
      service {
        name = "NAME"
        port = "http"
        check {
          type     = "tcp"
          interval = "2s"
          timeout  = "2s"
        }
      }
    }
  }
}
"""
SERVE = f"exec {sys.executable} -m http.server $NOMAD_PORT_http"


@pytest.fixture
def ntfy(lan):
    lan.provide("ntfy", program("ntfy"))


def test_each_outage_opens_one_incident_with_its_cause(ntfy, lived_in):
    server, client = lived_in.servers[0], lived_in.client
    server.start("ntfy", "ntfy", "serve", f"--listen-http={NTFY}")
    for machine in lived_in.servers:
        machine.write("/etc/pyconsul.d/notifications.hcl", RECEIVER)
        machine.run("systemctl reload pyconsul")

    def run_job(name, script):
        client.write(f"{name}.hcl", JOB.replace("NAME", name).replace("SCRIPT", script))
        client.run(f"nomad job run -detach {name}.hcl")

    def passing_ids(name):
        return {row["Service"]["ID"] for row in lived_in.api(f"GET /v1/health/service/{name}?passing")}

    def critical():
        """Return the critical incidents as texts. A message may combine several."""
        lines = server.run(f"curl -fsS 'http://{NTFY}/pager/json?poll=1'").splitlines()
        text = "\n".join(json.loads(line)["message"] for line in lines).replace(ZERO_WIDTH_SPACE, "")
        return text.split("CRITICAL in dc1: ")[1:]

    def new_incident(count, *words):
        wait_for(lambda: critical()[count - 1 :], f"incident {count}", timeout_s=120, every_s=2, detail=critical)
        incident = critical()[count - 1]
        assert all(word in incident for word in words), critical()

    run_job("site", SERVE)
    first = soon(lambda: passing_ids("site"), "the job runs")
    run_job("site", f"true; {SERVE}")
    soon(lambda: passing_ids("site") - first, "the new version runs")
    client.run("nomad job stop -detach shop")
    time.sleep(2 * AFTER_S)
    assert critical() == []

    run_job("checkout", "sleep 3; exit 1")
    new_incident(1, "Service checkout", "connection refused")
    run_job("site", "sleep 3600")
    new_incident(2, "Service site", "connection refused")
    lived_in.vault("operator seal")
    new_incident(3, "Service vault", "Vault Sealed")
    client.run("systemctl stop pyconsul")
    new_incident(4, "Node c1 has left", "nomad")
    time.sleep(2 * AFTER_S)
    assert len(critical()) == 4, critical()

"""The guides for everyday changes work as they are printed, and harm nothing else in a cluster that is in use."""

import json
import threading
from contextlib import contextmanager

import pytest

from conformance.stack.recipes import complete_recipe
from conformance.stack.transcripts import complete_transcript
from scripts.lib.host.speed import SLOWNESS
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

STREAM_S = 3 * SLOWNESS
SHORT_JOB = """
job "short" {
  type = "batch"
  group "short" {
    task "short" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["1"]
      }
      service {
        name = "short"
      }
    }
  }
}
"""


def command(cluster, arguments):
    return cluster.servers[0].run(f"CONSUL_HTTP_TOKEN={cluster.admin} pyconsul {arguments} 2>&1")


def color(cluster):
    return command(cluster, "kv get app/color").strip()


def modify_index(cluster, key):
    return cluster.api(f"GET /v1/kv/{key}")[0]["ModifyIndex"]


def follow_settings_guide(cluster):
    command(cluster, "kv put app/color blue")
    command(cluster, "kv put app/size 3")
    with complete_transcript("settings-in-git", cluster.servers[0], cluster.admin) as page:
        page.run("export -prefix app/ settings")
        cluster.change_secrets()
        page.run("> settings/kv/app/color")
        page.run("apply -dry-run settings", code=2)
        undo = page.run("pyconsul apply settings").splitlines()[-1]
        assert color(cluster) == "green"
        command(cluster, undo.strip().removeprefix("pyconsul "))
        assert color(cluster) == "blue"
        page.run("-policy 'app-*' settings")
        page.run("cat settings/pyconsul-manifest.json")
        page.run("rm settings/kv/app/size")
        page.run("apply -prune settings")


def use_bulk_commands_on_all_keys(cluster):
    """Without a scope, the commands cannot recognize the state of the program with the lock, so it is left out here."""
    assert "Skipped vault/: Vault keeps its state there" in command(cluster, "export everything")
    before = modify_index(cluster, "app/color")
    cluster.change_secrets()
    cluster.servers[0].run("rm -r everything/kv/jobs; printf red > everything/kv/app/color")
    assert "0 created, 1 updated, 0 deleted" in command(cluster, "apply -prune everything")
    plan = cluster.api(f"PUT /v1/changes/rollback?prefix=&index={before}&dry-run")
    assert "vault/" in [state["Key"] for state in plan["Skipped"]]
    assert not [step for step in plan["Steps"] if step["Key"].startswith("vault/")]
    assert "spare" in command(cluster, f"kv rollback -recurse v {before}")


def follow_expiry_guide(cluster):
    with complete_transcript("expiring-keys", cluster.servers[0], cluster.admin) as page:
        page.run("app/debug on")
        assert "app/debug expires in" in page.run("-expiry app/debug")


def follow_history_guide(cluster):
    server = cluster.servers[0]
    cluster.api("PUT /v1/acl/token", {"Description": "deploy"})
    command(cluster, "kv put app/color blue")
    blue = {"4711": str(modify_index(cluster, "app/color")), "4710": str(modify_index(cluster, "app/color"))}
    for arguments in ("kv put app/color pink", "kv put app/password old", "kv put app/password new"):
        command(cluster, arguments)
    command(cluster, "intention create web tax")
    allowed = {"4711": str(cluster.api("GET /v1/config/service-intentions/tax")["ModifyIndex"])}
    command(cluster, "intention create -deny -replace web tax")
    server.write("keys.json", json.dumps([{"key": "app/new", "value": "eA=="}]))
    with complete_transcript("history", server, cluster.admin) as page:
        assert "web" in page.run("-follow", stop_after_s=STREAM_S)
        page.run("-until 03:15")
        page.run("-actor deploy")
        assert "app/size" in page.run("-op delete")
        assert "+pink" in page.run("-diff app/color")
        assert "app/password" in page.run("app/ 4710", blue | {"green": "blue"})
        page.run("app/color 4711", blue)
        assert color(cluster) == "blue"
        page.run("forget app/password")
        page.run("-name tax")
        page.run("-name tax 4711", allowed)
        assert "Allowed" in command(cluster, "intention check web tax")
        assert "1 to add" in page.run("@keys.json")
        page.run("kv keep")
        page.run("-erase app/ web/")
        page.run("keep app/ web/")


@contextmanager
def reading_a_key(cluster):
    stop_event = threading.Event()

    def read():
        while not stop_event.wait(0.3):
            cluster.api("GET /v1/kv/web/color", at=cluster.servers[0])

    cluster.api("PUT /v1/kv/web/color", "blue")
    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()


def follow_daily_work_guide(cluster):
    node = {"web3": cluster.client.name}
    service = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
    cluster.api("PUT /v1/agent/service/register", service, at=cluster.client)
    cluster.api("PUT /v1/agent/check/fail/service:web?note=disk+full", at=cluster.client)
    wait_for(lambda: "disk full" in str(cluster.api("GET /v1/health/checks/web")), "the check fails")
    with complete_transcript("daily-work", cluster.servers[0], cluster.admin) as page:
        page.run("pyconsul status", node, code=1)
        page.run('-reason "new disk"', node)
        page.run("-disable -node web3 -service web", node)
        page.run("-id web", node)
        page.run("-show jobs/report", node)
        with reading_a_key(cluster):
            page.run("-log-level debug", stop_after_s=STREAM_S)


def follow_backup_guide(cluster):
    server = cluster.servers[0]
    wait_for(lambda: "backup saved" in server.log(), "the first backup")
    with complete_recipe("backup", "The key", "Copying backups off the machine", "Reading keys from a backup") as page:
        page.run("cp /var/lib/pyconsul/backup.key", server)
        page.run("snapshot inspect", server)
        page.run("kv export -backup", server)
        page.run("rotate backup", server)


def follow_advice_for_short_jobs(cluster):
    """The Nomad guide says to give a short job no check, because a probe that never passes looks like a crash."""
    client = cluster.client
    client.write("short.hcl", SHORT_JOB)
    client.run("nomad job run -detach short.hcl")

    def operations():
        changes = cluster.api("GET /v1/changes?kind=service&service=short")["Changes"]
        return [change["Op"] for change in changes]

    wait_for(lambda: "delete" in operations(), "the job has registered and ended", every_s=1)


def test_routine_runbooks_do_not_disrupt_vault_or_nomad_jobs(lived_in):
    for step in (
        follow_settings_guide,
        use_bulk_commands_on_all_keys,
        follow_expiry_guide,
        follow_history_guide,
        follow_daily_work_guide,
        follow_backup_guide,
        follow_advice_for_short_jobs,
    ):
        step(lived_in)
        lived_in.until_status_passes()
    lived_in.assert_unharmed()

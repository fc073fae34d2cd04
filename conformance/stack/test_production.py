"""The production guide, followed from top to bottom, gives a cluster that reports its faults and has backups."""

import sys
from functools import partial

import pytest

from conformance.alerts import (
    FILL_QUOTA,
    NO_WEB,
    RECEIVER_PROGRAM,
    SMALL_QUOTA,
    monitor_url,
    receiver_urls,
    wait_for_message,
)
from conformance.stack.enrolled import ADMIN_TOKEN, create_web_token
from conformance.stack.recipes import complete_recipe
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

SSH = '#!/bin/sh\nshift\ncd "$HOME" && exec "$@"\n'
"""Stands in for ssh: the other machine's home is the directory that all test machines share."""


def start_cluster(page, servers, client):
    first, *other_servers = servers
    page.run("install -init", first)
    for machine in (*other_servers, client):
        role, flag = ("client", "") if machine is client else ("server", "-server")
        placeholder = f"PYC1-{role}-..."
        page.run(placeholder, machine, {placeholder: first.run(f"pyconsul cluster token {flag}").strip()})
    wait_for(lambda: "all is well" in page.run("troubleshoot", client), "all is well", every_s=2)


def test_cluster_of_the_guide_reports_faults_and_its_backups_open_elsewhere(lan):
    program("rsync")
    program("curl")
    servers = [lan.add(f"s{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
    first, second, third = servers
    client = lan.add("c1", "10.0.0.11")
    outside = lan.add("outside", "10.0.0.99")
    outside.start("receiver", sys.executable, "-I", str(RECEIVER_PROGRAM))
    outside.write("bin/ssh", SSH)
    outside.path("bin/ssh").chmod(0o755)
    received = partial(outside.log, "receiver")

    with complete_recipe("production") as page:
        start_cluster(page, servers, client)
        create_web_token(first)
        page.run("services register", client)
        page.run("services deregister", client)

        client.start("db", sys.executable, "-I", "-m", "http.server", "--bind=127.0.0.1", "5432")
        client.run("groupadd --force pyconsul")  # as the real `install` does
        page.run("-service-identity db", first)
        page.write("/etc/pyconsul.d/db.hcl", client)
        page.run("install -D", client)
        first.until_status_passes("db")

        page.write("/etc/pyconsul.d/notifications.hcl", *servers, fill=receiver_urls(outside.address))
        for server in servers:
            server.run("groupadd --force pyconsul")  # as the real `install` does
            page.run("sudo chgrp", server)
        wait_for(lambda: page.run("notify test", first).count("delivered") == 2, "the test message arrives")

        first.run("cp /var/lib/pyconsul/backup.key .")
        page.write("/etc/pyconsul-backups.curl", first, second, fill=monitor_url(outside.address))
        for unit in ("service", "timer"):
            page.write(f"/etc/systemd/system/pyconsul-backups.{unit}", first, second)
        for server in (first, second):
            page.run("pyconsul-backups.timer", server)
        assert received().count("heartbeat /BACKUP-UUID") == 2
        outside.write("bin/ssh", "#!/bin/sh\nexit 255\n")
        first.run("! systemctl start pyconsul-backups.service")
        assert received().count("heartbeat /BACKUP-UUID") == 2, "a failed copy must not report to the monitor"

        assert "dc1" in page.run("backup verify", outside)
        assert "CRITICAL" not in received().replace(NO_WEB, "")
        page.run("systemctl stop", third)
        wait_for_message(received, "CRITICAL in dc1: Node s3 ")
        page.run("systemctl start pyconsul\n", third)
        wait_for_message(received, "RESOLVED in dc1: Node s3 ")

    first.run(f"export CONSUL_HTTP_TOKEN_FILE={ADMIN_TOKEN}; {FILL_QUOTA}")
    for server in servers:
        server.write("/etc/pyconsul.d/quota.hcl", SMALL_QUOTA)
        server.run("systemctl reload pyconsul")
    wait_for_message(received, NO_WEB)
    wait_for_message(received, "CRITICAL in dc1: The cluster: quota-exceeded")
    assert received().count("heartbeat /UUID\n") > 1

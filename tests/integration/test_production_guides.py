"""The production guide and then the guide for Python applications, on one cluster of machines with a real systemd.

The test changes nothing that the pages do not. It only fills in their placeholders, and does what their prose says.
"""

import json
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from conformance.alerts import NO_WEB, RECEIVER_PROGRAM, monitor_url, receiver_urls, wait_for_message
from conformance.stack.enrolled import ADMIN_TOKEN
from conformance.stack.recipes import Recipe, complete_recipe
from tests.integration.machines_support import CHECKOUT, create_machines
from tests.support.waiting import wait_for, wait_for_value

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

VISITOR = """while sleep 0.1; do
    for path in / /price; do curl -s -o /dev/null -w '%{http_code}\\n' http://localhost:8000$path; done
done >> /run/visits"""

BREAKABLE_VIEW = """
import pathlib, time

def breakable_color(request):
    if pathlib.Path("/run/fail").exists():
        raise RuntimeError("the database is gone")
    while pathlib.Path("/run/hang").exists():
        time.sleep(0.2)
    return color(request)

urlpatterns[0] = path("", breakable_color)
"""
BREAKABLE_WORKER = """
import threading
from celery.signals import worker_ready

@worker_ready.connect
def crash_soon(**_):
    if os.path.exists("/run/crash"):
        threading.Timer(8, os._exit, [1]).start()
"""
"""It crashes after it has reported that it runs, which is harder to notice than a failed start."""
SHORT_AFTER_S = 45


class Shell:
    """A reader's root shell on a machine."""

    run_dir = "/run"

    def __init__(self, machine):
        self.machine = machine
        self.address = machine.address

    def run(self, script):
        done = self.machine.run(f"cd /root && HOME=/root bash -euo pipefail -c {shlex.quote(script)}")
        if done.returncode:
            raise ValueError(f"{self.machine.name}$ {script}\n{done.stdout}{done.stderr}")
        return done.stdout

    def write(self, name, text):
        self.machine.ok(f"cd /root && cat > {name}", text)

    def copy(self, name, other):
        """Copy a secret to the other shell's directory."""
        other.machine.ok(f"umask 077 && cat > /root/$(basename {name})", self.run(f"cat {name}"))

    def log(self, unit, flags=""):
        return self.run(f"journalctl --output cat -u {unit} {flags}")


class Site:
    """The servers, the application's machine, and a machine outside that receives alerts and backups."""

    def __init__(self, machines):
        self.shells = [Shell(machine) for machine in machines]
        *self.servers, self.host, self.outside = self.shells
        self.first = self.servers[0]
        self.outside.write("receiver.py", RECEIVER_PROGRAM.read_text())
        self.outside.run("systemd-run --unit receiver python3 /root/receiver.py")
        self.received = partial(self.outside.log, "receiver")

    def read(self, path):
        token = self.first.run(f"cat {ADMIN_TOKEN}").strip()
        return json.loads(self.host.run(f"curl -fsS -H 'X-Consul-Token: {token}' 'http://127.0.0.1:8500/v1/{path}'"))

    def instances(self):
        return self.read("health/service/web?passing")


@pytest.fixture
def site():
    with create_machines(5, is_bare=True) as machines:
        site = Site(machines)
        yield site
        print(site.received(), site.host.log("'web*'", "-n 60"))


def start_cluster(page, site, until="all is well"):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda shell: shell.run(f"cd {CHECKOUT} && sudo scripts/install"), site.shells))
    output = page.run("install -init", site.first)
    for shell in (*site.servers[1:], site.host):
        prefix = "PYC1-client-" if shell is site.host else "PYC1-server-"
        token = re.search(rf"{prefix}\S+", output)[0]
        page.run(prefix, shell, {f"{prefix}...": token, "10.0.0.1": site.first.address})
    wait_for(lambda: until in page.run("troubleshoot", site.host), until, every_s=2)


def try_a_token(page, application_page, site):
    application_page.write("web.hcl", site.first)
    application_page.run("policy create", site.first)
    site.first.copy("web.token", site.host)
    page.run("services register", site.host)
    assert page.run("services deregister", site.host) == "Deregistered service: web\n"


def register_database(page, site):
    """Register a stand-in for the database, and remove it again."""
    host = site.host
    host.run("systemd-run --unit db python3 -m http.server --bind 127.0.0.1 5432")
    page.run("-service-identity db", site.first)
    site.first.copy("db.token", host)
    page.write("/etc/pyconsul.d/db.hcl", host)
    page.run("install -D", host)
    wait_for(lambda: "1 passing" in site.first.run("pyconsul status db"), "db is listed", every_s=1)
    host.run("rm /etc/pyconsul.d/db.hcl; systemctl reload pyconsul")


def set_up_alerts(page, site):
    page.write("/etc/pyconsul.d/notifications.hcl", *site.servers, fill=receiver_urls(site.outside.address))
    for server in site.servers:
        page.run("sudo chgrp", server)
    wait_for(lambda: page.run("notify test", site.first).count("delivered") == 2, "the test message arrives")


def copy_backups(page, site):
    site.first.copy("/var/lib/pyconsul/backup.key", site.outside)
    destination = {"backups.example.com": site.outside.address}
    for server in site.servers[:2]:
        key = server.run("mkdir -p .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/id_ed25519.pub")
        site.outside.run(f"mkdir -p .ssh; echo {shlex.quote(key)} >> .ssh/authorized_keys")
        server.run(f"ssh-keyscan {site.outside.address} > .ssh/known_hosts")
        server.run("apt-get install -y curl")
        page.write("/etc/pyconsul-backups.curl", server, fill=monitor_url(site.outside.address))
        page.write("/etc/systemd/system/pyconsul-backups.service", server, fill=destination)
        page.write("/etc/systemd/system/pyconsul-backups.timer", server)
        page.run("pyconsul-backups.timer", server)


def run_drill(page, site):
    assert "dc1" in page.run("backup verify", site.outside)
    page.run("systemctl stop", site.servers[2])
    wait_for_message(site.received, "CRITICAL in dc1: Node m3 ")
    page.run("systemctl start pyconsul\n", site.servers[2])
    wait_for_message(site.received, "RESOLVED in dc1: Node m3 ")


def start_application(page, site):
    page.run("useradd", site.host)
    page.run("pip install", site.host, {"/path/to/the/clone": CHECKOUT})
    page.run("apt-get", site.host)
    page.write("/etc/web/web.env", site.host)
    assert page.run("enable --now web\n", site.host) == '{"color": "blue"}\n'
    page.run("enable --now web-worker", site.host)
    page.run("systemd-run", site.first)
    check_application(page, site, "green")


def check_application(page, site, color):
    page.run("kv put", site.host, {"green": color})
    expected = f'{{"color": "{color}"}}\n{color} costs 12\n'
    wait_for_value(lambda: page.run("journalctl", site.host), expected, f"all use {color}")
    wait_for(site.instances, "web is listed")


@contextmanager
def no_failed_request(host):
    """Request both views while the block runs."""
    host.write("/run/visitor", VISITOR)
    host.run("systemd-run --unit visitor sh /run/visitor")
    yield
    statuses = host.run("systemctl stop visitor; cat /run/visits").split()
    print(f"{len(statuses)} requests")
    assert set(statuses) == {"200"}


def deploy(page, site):
    registered_at = site.instances()[0]["Service"]["CreateIndex"]
    page.run("systemctl reload", site.host)
    wait_for(lambda: site.host.log("web").count("Worker exiting") == 2, "the old workers exit")
    check_application(page, site, "orange")
    assert site.instances()[0]["Service"]["CreateIndex"] == registered_at


def rotate_token(page, site):
    old_token = site.host.run("cat web.token").strip()
    page.run("token clone", site.first)
    site.first.copy("new.token", site.host)
    page.run("mv /etc/web/new.token", site.host)
    page.run("token delete", site.first)
    check_application(page, site, "red")
    with pytest.raises(ValueError, match="ACL not found"):
        site.first.run(f"pyconsul acl token read -self -token {old_token}")


def reboot(page, site):
    site.host.machine.power_off()
    site.host.machine.boot()
    wait_for(site.instances, "web is listed again")
    wait_for(lambda: "costs 12" in site.host.log("web-worker", "--boot"), "beat's task runs", timeout_s=150, every_s=1)
    check_application(page, site, "purple")


def test_guides_end_with_an_application_that_survives_a_reboot_and_is_watched(site):
    host = site.host
    with complete_recipe("python-production") as page:
        with complete_recipe("production") as production:
            start_cluster(production, site)
            try_a_token(production, page, site)
            register_database(production, site)
            set_up_alerts(production, site)
            copy_backups(production, site)
            run_drill(production, site)
        wait_for_message(site.received, NO_WEB)

        start_application(page, site)
        with no_failed_request(host):
            deploy(page, site)
            rotate_token(page, site)
            page.write("/etc/pyconsul.d/https.hcl", host)
            page.run("restart pyconsul", host)
            check_application(page, site, "black")
        assert "raised unexpected" not in host.log("web-worker")
        page.run("CONSUL_CACERT", host)
        check_application(page, site, "yellow")
        assert "12 passed" in page.run("pytest -q", host)
        wait_for_message(site.received, "RESOLVED in dc1: Service web ")
        reboot(page, site)
        page.run("services deregister", site.first)

    wait_for_value(
        lambda: set(site.read("catalog/services")), {"consul", "web", "web-worker"}, "no trial service is left"
    )
    (instance,) = site.read("catalog/service/web")
    url = f"http://{instance['ServiceAddress'] or instance['Address']}:{instance['ServicePort']}/"
    assert host.run(f"curl -fsS -H 'Host: web.service.consul' {url}") == '{"color": "purple"}'
    wait_for(lambda: site.first.run("pyconsul status"), "`status` exits with 0", timeout_s=120, every_s=2)

    earlier_messages = site.received()
    host.run("systemctl stop web")
    assert "web-8000" not in site.read("agent/services")
    wait_for_message(lambda: site.received().removeprefix(earlier_messages), NO_WEB)


@pytest.fixture
def small_site():
    with create_machines(3, is_bare=True) as machines:
        site = Site(machines)
        yield site
        print(site.received(), site.host.log("'web*'", "-n 60"))


def service_messages(site):
    """Return the status and the service of each message about a service."""
    return re.findall(r"^([A-Z]+) in dc1: Service (\S+) ", site.received(), re.MULTILINE)


def wait_for_messages(site, expected):
    wait_for(
        lambda: len(service_messages(site)) >= len(expected), f"the message {expected[-1]}", timeout_s=240, every_s=2
    )
    assert service_messages(site) == expected


def break_and_repair(site, fault, service):
    """Switch a fault on, wait for its alert, and switch it off again."""
    expected = [*service_messages(site), ("CRITICAL", service)]
    site.host.run(f"touch /run/{fault}")
    if fault == "crash":
        site.host.run("systemctl restart web-worker")
    wait_for_messages(site, expected)
    if service == "web":
        assert site.instances() == []
    site.host.run(f"rm /run/{fault}")
    expected.append(("RESOLVED", service))
    wait_for_messages(site, expected)


def test_a_broken_application_sends_one_alert_and_routine_work_none(small_site):
    site = small_site
    host = site.host
    page = Recipe("python-production")
    production = Recipe("production")
    start_cluster(production, site, until="is in a cluster of 2")
    try_a_token(production, page, site)
    start_application(page, site)
    fill = receiver_urls(site.outside.address) | {'"2m"': f'"{SHORT_AFTER_S}s"'}
    production.write("/etc/pyconsul.d/notifications.hcl", site.first, fill=fill)
    production.run("sudo chgrp", site.first)

    host.machine.ok("cat >> /srv/web/with_django.py", BREAKABLE_VIEW)
    host.machine.ok("cat >> /srv/web/with_celery.py", BREAKABLE_WORKER)
    deploy(page, site)
    host.machine.power_off()
    host.machine.boot()
    wait_for(site.instances, "web is listed again")
    wait_for(lambda: site.read("health/service/web-worker?passing"), "the worker is listed again")
    time.sleep(SHORT_AFTER_S + 10)  # only time can show that nothing is sent
    assert not re.search("^[A-Z]+ in dc1: (Service|Node) ", site.received(), re.MULTILINE)

    worker_process = host.run("systemctl show -p MainPID web-worker")
    host.run("cp /srv/web/with_celery.py good.py; echo 'def unfinished(' >> /srv/web/with_celery.py")
    page.run("systemctl reload", host)
    assert "Reload failed for web.service" in host.log("web")
    assert host.run("systemctl show -p MainPID web-worker") == worker_process
    host.run("cp good.py /srv/web/with_celery.py")

    break_and_repair(site, "fail", "web")
    assert "RuntimeError: the database is gone" in host.log("web")
    break_and_repair(site, "crash", "web-worker")
    break_and_repair(site, "hang", "web")

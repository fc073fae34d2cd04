"""`install` under a real systemd, on three machines. The tests share them, and each leaves the cluster whole."""

import json
import re
import shlex

import pytest

from tests.integration.machines_support import create_machines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

UNIT = "/etc/systemd/system/pyconsul.service"
SPECIAL_CHARACTERS = """a b%h 100% $HOME ${USER} $$ "c" 'd' \\n ; é\tx"""
PUT = "pyconsul kv put -token-file /var/lib/pyconsul/admin.token"


@pytest.fixture(scope="module")
def site():
    """A founder, a client and a machine without an agent; and the two commands that `install -init` printed."""
    with create_machines(3) as (first, client, spare):
        lines = first.ok("sudo pyconsul install -init").splitlines()
        assert lines[0].startswith("Cluster dc1 is running, with TLS, ACLs and gossip encryption.")
        assert lines[3].startswith("The first command adds 2 servers.")
        assert lines[4:] == ["Keep a copy of /var/lib/pyconsul/backup.key: you need it to restore backups."]
        commands = dict(re.fullmatch(r"  a (\w+):  (echo .*)", line).groups() for line in lines[1:3])
        join_output = client.ok(f"umask 077; {commands['client']}")
        assert join_output == "m2 is running as a client of dc1, a cluster of 2."
        yield first, client, spare, commands


def healthy(*all_machines):
    for machine in all_machines:
        machine.ok("sudo pyconsul troubleshoot -wait 90s")


def refusal(machine, line):
    """Run a command that must fail, and return its one error line. On a slow machine, a notice may come first."""
    done = machine.run(line)
    error = done.stderr.partition("\n")[2] if done.stderr.startswith("Waiting up to ") else done.stderr
    assert (done.returncode, done.stdout, error.count("\n")) == (1, "", 1), done.stderr
    return error


def test_join_token_is_not_stored(site):
    _, client, _, commands = site
    places = "journalctl -o export; ps axeww; systemctl show pyconsul; grep -rah -D skip PYC1 /etc /run /var; true"
    contents = client.ok(f"({places}) | tr -cd '[:print:]\\n'")
    assert "pyconsul agent -config-dir=/etc/pyconsul.d" in contents
    assert commands["client"].split()[1] not in contents
    assert client.ok("ps -o user= -p " + client.shown("MainPID")) == "pyconsul"


def test_operator_commands_need_only_sudo(site):
    first, client, *_ = site
    healthy(first, client)
    assert "client" in first.ok("sudo pyconsul cluster token -list")
    assert first.ok("sudo pyconsul ui").startswith("http://127.0.0.1:8500/ui/#login=")
    assert "Permission denied" in refusal(first, "sudo -u nobody pyconsul ui")


def test_repeated_install_restarts_nothing(site):
    first, client, _, commands = site
    for machine, line in ((first, "sudo pyconsul install -init"), (client, commands["client"])):
        before = machine.shown("MainPID")
        assert "PYC1" not in machine.ok(line)
        assert machine.shown("MainPID") == before


def test_flags_reach_agent_verbatim(site):
    first, *_ = site
    first.ok(f"pyconsul install -node-meta {shlex.quote('odd:' + SPECIAL_CHARACTERS)}")
    words = first.ok(f"cat /proc/{first.shown('MainPID')}/cmdline").split("\0")
    assert f"-node-meta=odd:{SPECIAL_CHARACTERS}" in words


def test_reloaded_script_check_sees_host_system(site):
    first, *_ = site
    first.ok("pyconsul install -enable-local-script-checks")
    first.ok("touch /home/file && install -d -o pyconsul /etc/handled")
    first.write("/etc/sudoers.d/check", "pyconsul ALL=NOPASSWD: /usr/bin/id\n")
    script = "test -e /home/file && sudo -n id -u > /etc/handled/user"
    check = {"name": "real", "args": ["sh", "-c", script], "interval": "1s"}
    first.write("/etc/pyconsul.d/check.json", json.dumps({"check": check}))
    first.ok("test ! -e /bin/kill && systemctl reload pyconsul")
    wait_for(lambda: first.run("cat /etc/handled/user").stdout == "0\n", every_s=0.5, what="the check")
    first.ok("rm /etc/pyconsul.d/check.json && systemctl reload pyconsul")


def test_invalid_flags_leave_existing_service_running(site):
    first, *_ = site
    before = first.ok(f"cat {UNIT}")
    assert "enrolled with -node=m1" in refusal(first, "pyconsul install -node other")
    assert "cannot assign requested address" in refusal(first, "pyconsul install -client 10.77.0.99")  # only at startup
    assert first.ok(f"cat {UNIT}") == before
    healthy(first)


def test_killed_agent_restarts_without_first_start_flags(site):
    _, client, *_ = site
    before = client.shown("MainPID")
    client.ok(f"kill -9 {before}")
    wait_for(lambda: client.shown("MainPID") not in ("0", before), timeout_s=60, every_s=0.5, what="a restart")
    assert "join-token" not in client.ok(f"cat /proc/{client.shown('MainPID')}/cmdline")
    healthy(client)


def test_server_recovers_from_full_disk(site):
    first, client, *_ = site
    first.ok(f"{PUT} before 1")
    assert "No space left" in first.run("cat /dev/zero > /var/lib/pyconsul/filler").stderr

    def restarts():
        first.run(f"head -c 300000 /dev/urandom | timeout 5 {PUT} large -")
        return int(first.shown("NRestarts"))

    wait_for(lambda: restarts() > 6, timeout_s=240, every_s=1, what="more restarts than systemd's usual limit")
    first.ok("rm /var/lib/pyconsul/filler")
    healthy(first, client)
    first.ok(f"{PUT} after 1")
    assert first.ok(PUT.replace("put", "get") + " before") == "1"


def test_cluster_recovers_from_reboot(site):
    first, client, *_ = site
    for machine in (first, client):
        machine.power_off()
    for machine in (client, first):
        machine.boot()
    healthy(first, client)


def test_failed_install_reports_cause_and_leaves_no_unit(site):
    first, _, spare, commands = site
    assert "needs root" in refusal(spare, "sudo -u nobody pyconsul install -init")
    revoked_token = first.ok("pyconsul cluster token")
    first.ok(f"pyconsul cluster token -revoke {revoked_token}")
    assert "cluster token" in refusal(
        spare, f"pyconsul install -retry-join {first.address} -join-token {revoked_token}"
    )
    misdirected_command = commands["client"].replace(first.address, spare.address)
    assert "Cannot enroll yet" in refusal(spare, f"{misdirected_command} -wait 7s")
    assert spare.run(misdirected_command.replace("sudo", "timeout 6")).returncode == 124
    spare.ok("chmod 700 /opt")
    assert "the user pyconsul cannot run" in refusal(spare, commands["client"])
    spare.ok(f"chmod 755 /opt && test ! -e {UNIT} && test ! -e /run/pyconsul-install")
    assert spare.shown("ActiveState") == "inactive"
    spare.ok("systemctl mask pyconsul")
    assert "was not written by install" in refusal(spare, commands["client"])
    spare.ok("systemctl unmask pyconsul")


def test_printed_join_command_works_and_uninstall_keeps_data(site):
    first, _, spare, commands = site
    spare.ok("chmod 700 /opt/pyconsul/lib")  # as pip leaves it under a strict umask
    assert spare.ok(commands["server"]) == "m3 is running as a server of dc1, a cluster of 3."
    identity = spare.ok("cat /var/lib/pyconsul/node-id")
    spare.ok(f"pyconsul install -remove && test ! -e {UNIT} && ! pgrep -u pyconsul")
    assert spare.ok("pyconsul install").startswith("m3 is running as a server")
    assert spare.ok("cat /var/lib/pyconsul/node-id") == identity

    first.ok("pyconsul cluster remove m3")
    assert "removed" in refusal(spare, "pyconsul install -log-level debug")
    spare.ok("systemctl stop pyconsul && rm -r /var/lib/pyconsul/*")
    assert "Assertion failed" in spare.run("systemctl start pyconsul").stderr
    spare.ok("pyconsul install -remove")

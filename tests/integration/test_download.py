"""The download under a real systemd, on machines without Python or with the previous release. `-s` shows figures."""

import re
import shlex
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from conformance.stack.recipes import Recipe
from pyconsul_agent.version import VERSION
from tests.integration.consul_machines import ADMIN, GO_BACK, PACKAGE, SWITCH, running_release
from tests.integration.consul_site import Site, read_results, start_load
from tests.integration.machines_support import DOWNLOADS, build_downloads, create_machines
from tests.support.releases import PREVIOUS_RELEASE
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("systemd")]  # the machines' names are shared

APT = "DEBIAN_FRONTEND=noninteractive apt-get -y -q"
FIRST, NEXT = (f"{DOWNLOADS}/{name}/pyconsul_*.deb" for name in ("first", "next"))
REPEAT = "sudo /opt/pyconsul/package/bin/pyconsul upgrade"
SETTLE_S = 180.0
WRITER = """while sleep 0.2; do
    key=$(hostname)-$(date +%s%N)
    curl -sf -m 30 -X PUT -H "X-Consul-Token: $1" 127.0.0.1:8500/v1/kv/load/$key >/dev/null && echo $key || echo failed
done >> /var/log/writes
"""
SINGLE_SERVER = 'server = true\nbootstrap = true\nbind_addr = "127.0.0.1"\nperformance { raft_multiplier = 1 }\n'


def everywhere(machines, line):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda machine: machine.ok(f"({line}) 2>&1"), machines))


def running_build(machine, unit="pyconsul"):
    """Return the package revision that a unit runs."""
    python = machine.ok(f"readlink /proc/$(systemctl show --value -p MainPID {unit})/exe")
    return machine.ok(f"cat $(dirname {python})/../lib/build").rpartition("-")[2]


def last_restart(machine):
    """Return when the agent last stopped, and when it was ready again. All machines share that clock."""
    return [int(machine.shown(f"Active{edge}TimestampMonotonic")) for edge in ("Exit", "Enter")]


def found_cluster(first, *others):
    """Follow the production guide. The last machine becomes the client."""

    def shell(machine):
        return SimpleNamespace(run_dir="/run", run=lambda script: machine.ok(f"bash -ec {shlex.quote(script)}"))

    page = Recipe("production")
    output = page.run("install -init", shell(first))
    for machine in others:
        prefix = "PYC1-client-" if machine is others[-1] else "PYC1-server-"
        token = re.search(rf"{prefix}\S+", output)[0]
        page.run(prefix, shell(machine), {f"{prefix}...": token, "10.0.0.1": first.address})


def until_well(machine):
    def report():
        return machine.run("pyconsul troubleshoot").stdout

    wait_for(lambda: "all is well" in report(), "all is well", timeout_s=SETTLE_S, every_s=2, detail=report)


def test_cluster_upgrades_at_once_rolls_back_and_reboots_under_writes():
    with create_machines(4, has_python=False) as machines:
        *servers, client = machines
        everywhere(machines, f"! command -v python3 && {APT} install {FIRST}")
        found_cluster(*machines)
        until_well(client)
        token = servers[0].ok("cat /var/lib/pyconsul/admin.token")
        for machine in machines:
            machine.write("/srv/writer", WRITER)
            machine.ok(f"systemd-run --unit=writer sh /srv/writer {token}")
            machine.ok(f"systemd-run --unit=job consul lock -token={token} job/{machine.name} sleep infinity")

        def sessions():
            return re.findall(
                r"(?m)^Session +(\S{36})", client.ok(f"consul kv get -token={token} -recurse -detailed job")
            )

        held_sessions = wait_for(lambda: len(sessions()) == 4 and sessions(), "four locks", timeout_s=SETTLE_S)
        everywhere(machines, f"dpkg --unpack {NEXT}")  # this takes long enough to spread the machines by chance
        for line, build in (("dpkg --configure pyconsul", "2"), ("pyconsul upgrade -rollback", "1")):
            started_at = time.monotonic()
            print(*everywhere(machines, line), f"{time.monotonic() - started_at:.0f} s", sep="\n")
            assert [running_build(machine) for machine in machines] == [build] * 4
            times = [moment for restart in sorted(map(last_restart, servers)) for moment in restart]
            assert times == sorted(times), "two servers were down at once"
            assert sessions() == held_sessions
            everywhere(machines, "systemctl is-active job")
            until_well(client)  # a release that the operator has chosen is no finding
        assert "pyconsul/" not in client.ok(f"consul kv get -token={token} -keys ''")

        servers[0].power_off()
        servers[0].boot()
        until_well(client)
        assert running_build(servers[0]) == "1" and sessions()[-3:] == held_sessions[1:]
        everywhere(machines[1:], "systemctl stop writer")
        written = [machine.ok("cat /var/log/writes").split() for machine in machines]
        stored = client.ok(f"consul kv get -token={token} -keys load/").replace("load/", "").split()
        print([f"{len(keys)} writes, {keys.count('failed')} failed" for keys in written])
        assert {key for keys in written for key in keys} - {"failed"} <= set(stored)
        assert not any("failed" in keys for keys in written[1:])


def copy_download(machines):
    """Return the path of the deb on these machines."""
    (package,) = build_downloads().glob("first/*.deb")
    for machine in machines:
        shutil.copy(package, machine.root / "srv")
    return f"/srv/{package.name}"


def test_enrolled_cluster_of_the_previous_release_moves_to_the_download_and_back_under_writes():
    with create_machines(4, is_released=True) as machines:
        *servers, client = machines
        package = copy_download(machines)
        found_cluster(*machines)
        until_well(client)
        token = servers[0].ok("cat /var/lib/pyconsul/admin.token")
        for machine in machines:
            start_load(machine, token)
        servers[0].ok("pyconsul snapshot save -token-file /var/lib/pyconsul/admin.token /srv/before-upgrade.snap")
        for line, version in ((f"{APT} install {package}", VERSION), ("pyconsul upgrade -rollback", PREVIOUS_RELEASE)):
            print(*everywhere(servers, line), *everywhere([client], line), sep="\n")
            report = servers[0].ok("pyconsul troubleshoot -wait 60s")
            assert f"pyconsul {version}: m1, m2, m3, m4" in report and "all is well" in report
        everywhere(machines, "systemctl stop load")
        results = [line for machine in machines for line in read_results(machine, 0)]
        written = {line["result"] for line in results if line["kind"] == "write"}
        print(f"{len(results)} requests, {len(written)} writes")
        assert [line for line in results if line["error"]] == []
        assert written and written <= set(client.ok(f"pyconsul kv get -token={token} -keys load/").split())


def test_cluster_that_the_previous_release_switched_moves_to_the_download_and_back_under_writes(tmp_path):
    with create_machines(4, is_released=True, has_data_disk=False) as machines:
        package = copy_download(machines)
        site = Site(machines, PACKAGE, tmp_path)
        for machine in (site.client, *site.leader_last()):
            with site.undisturbed("switch", machine):
                machine.ok(SWITCH)
        steps = (
            ("download", f"{ADMIN} {APT} install {package}", VERSION),
            ("rollback", f"{ADMIN} pyconsul upgrade -rollback", PREVIOUS_RELEASE),
        )
        for description, line, version in steps:
            for machine in (*site.leader_last(), site.client):
                with site.undisturbed(description, machine):
                    output = machine.ok(f"{line} 2>&1")
                assert running_release(machine) == version, output
                assert f"pyconsul v{version}" in machine.ok("pyconsul version")
        machine = site.leader_last()[0]
        with site.undisturbed("way back", machine):
            assert "runs Consul again" in machine.ok(GO_BACK)


@pytest.fixture
def machine():
    """A machine with the package, and the configuration of a single server for consul.service."""
    with create_machines(1, has_python=False, has_data_disk=False) as (machine,):
        machine.ok(f"{APT} install {FIRST} && ! pidof consul")
        machine.write("/etc/consul.d/site.hcl", SINGLE_SERVER)
        yield machine


def start_consul(machine):
    machine.ok("systemctl daemon-reload && systemctl enable --now consul")
    wait_for(lambda: machine.run("consul kv put color blue").returncode == 0, "a write", timeout_s=SETTLE_S)


def test_undone_upgrade_is_reported_until_it_is_repeated(machine):
    start_consul(machine)
    refusal = "/etc/systemd/system/consul.service.d/refuse.conf"
    machine.write(refusal, "[Service]\nExecStartPre=sh -c 'grep -q releases/1/ /usr/bin/consul || ! echo no room'\n")
    output = machine.ok(f"{APT} install {NEXT} 2>&1")
    assert "no room" in output and REPEAT in output and running_build(machine, "consul") == "1"
    wait_for(lambda: REPEAT in machine.run("pyconsul troubleshoot").stderr, "the warning", every_s=1)
    machine.ok(f"rm {refusal} && {REPEAT}")
    assert running_build(machine, "consul") == "2" and "all is well" in machine.ok("pyconsul troubleshoot")
    machine.ok(f"{APT} purge pyconsul && ! pidof consul && ! ls /opt/pyconsul/releases && ! command -v consul")
    machine.ok(f"{APT} install {NEXT} && systemctl start consul")
    wait_for(lambda: machine.run("consul kv get color").stdout == "blue\n", "the data", timeout_s=SETTLE_S)


def test_unit_of_a_role_stops_its_agent_behind_a_wrapper_and_ignores_another_python(machine):
    machine.write("/srv/start", "/usr/bin/consul agent -data-dir=/opt/consul -config-dir=/etc/consul.d\nexit $?\n")
    settings = "User=consul\nEnvironment=PYTHONHOME=/srv PYTHONPATH=/srv\nExecStart=sh /srv/start\n"
    machine.write("/etc/systemd/system/consul.service", f"[Service]\n{settings}[Install]\nWantedBy=multi-user.target\n")
    machine.write("/srv/asyncio.py", "raise SystemExit('another library')\n")
    start_consul(machine)
    assert machine.run("pyconsul install -init").returncode == 1
    assert "Activated" in machine.ok(f"{APT} install {NEXT}")
    machine.ok("systemctl restart consul")
    start_consul(machine)
    machine.ok("systemctl stop consul && ! pidof consul")


def test_package_is_installed_and_upgraded_while_an_image_is_built():
    with create_machines(1, has_python=False, has_data_disk=False, boot_count=0) as (machine,):
        for name in ("first", "next"):
            (package,) = build_downloads().glob(f"{name}/*.deb")
            done = subprocess.run(["dpkg", f"--root={machine.root}", "-i", package], capture_output=True, text=True)
            assert done.returncode == 0 and "Warning" not in done.stderr, done.stderr
        machine.write("/etc/consul.d/site.hcl", SINGLE_SERVER)
        machine.boot()
        start_consul(machine)
        assert running_build(machine, "consul") == "2"

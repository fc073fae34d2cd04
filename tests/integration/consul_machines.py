"""Machines on which Consul 1.16.4 is installed as its users do it, for the tests of docs/guides/from-consul.md."""

import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.integration.machines_support import CHECKOUT
from tests.support.acl import MANAGEMENT
from tests.support.processes import ROOT
from tests.support.programs import Missing, call

GUIDE = (ROOT / "docs/guides/from-consul.md").read_text()
ADMIN = "CONSUL_HTTP_TOKEN_FILE=/root/management.token"
SWITCH = f"sudo {ADMIN} pyconsul install -from-consul"
GO_BACK = f"sudo {ADMIN} pyconsul install -remove"
SETTLE_S = 120.0
KILLED = 128 + 9
PACKAGE_FILES = {
    "DEBIAN/control": "Package: consul\nVersion: 1.16.4\nArchitecture: all\nMaintainer: none\nDescription: Consul\n",
    "DEBIAN/conffiles": "/etc/consul.d/consul.hcl\n/etc/consul.d/consul.env\n",
    "DEBIAN/preinst": "#!/bin/sh\nid consul || useradd --system --user-group --shell /bin/false consul\n",
    "DEBIAN/postinst": "#!/bin/sh\nmkdir -p /opt/consul\nchown -R consul: /opt/consul /etc/consul.d\n",
    "DEBIAN/prerm": '#!/bin/sh\n[ "$1" = remove ] && systemctl --no-reload disable --now consul.service\nexit 0\n',
    "DEBIAN/postrm": '#!/bin/sh\nsystemctl daemon-reload\n[ "$1" = purge ] && userdel consul\nexit 0\n',
    "etc/consul.d/consul.hcl": "# empty\n",
    "etc/consul.d/consul.env": "",
    "usr/lib/systemd/system/consul.service": """[Unit]
Requires=network-online.target
After=network-online.target
ConditionFileNotEmpty=/etc/consul.d/consul.hcl
[Service]
Type=notify
EnvironmentFile=-/etc/consul.d/consul.env
User=consul
Group=consul
ExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d/
ExecReload=/bin/sh -c "kill -HUP $MAINPID"
KillMode=process
Restart=on-failure
[Install]
WantedBy=multi-user.target
""",
}
"""A package with the files of HashiCorp's, whose scripts have the same effects."""
ROLE_UNIT = """[Unit]
Requires=network-online.target
After=network-online.target
[Service]
User=consul
Group=bin
PIDFile=/run/consul/consul.pid
PermissionsStartOnly=true
ExecStartPre=-/bin/mkdir -m 0750 -p /run/consul
ExecStartPre=/bin/chown -R consul:bin /run/consul
ExecStart=/usr/local/bin/consul agent -config-file=/etc/consul/config.json -config-dir=/etc/consul.d \\
    -pid-file=/run/consul/consul.pid
ExecReload=/bin/sh -c "kill -HUP $MAINPID"
KillMode=process
KillSignal=SIGTERM
Restart=always
RestartSec=42s
[Install]
WantedBy=multi-user.target
"""
"""A unit with the settings that the role `ansible-consul` gives it."""
DEPENDENT_UNIT = "[Unit]\nRequires=consul.service\nAfter=consul.service\n[Service]\nExecStart=sleep infinity\n"


@dataclass(frozen=True)
class Layout:
    name: str
    program: str
    config_file: str
    data_dir: str


PACKAGE = Layout("package", "/usr/bin/consul", "/etc/consul.d/site.json", "/opt/consul")
ROLE = Layout("role", "/usr/local/bin/consul", "/etc/consul/config.json", "/var/consul")


def build_package(folder):
    """Write consul.deb into a folder. Raises Missing."""
    if not os.environ.get("CONSUL_116"):
        raise Missing("CONSUL_116 does not name a Consul 1.16.4")
    for name, text in PACKAGE_FILES.items():
        (path := folder / "package" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)
    (folder / "package/usr/bin").mkdir()
    shutil.copy(os.environ["CONSUL_116"], folder / "package/usr/bin/consul")
    call("dpkg-deb", "-Znone", "--build", folder / "package", folder / "consul.deb")


def install_consul(machine, layout, folder, config):
    """Install and start Consul, with the files *.pem in the folder of `build_package`."""
    if layout is PACKAGE:
        shutil.copy(folder / "consul.deb", machine.root / "srv")
        machine.ok("dpkg -i /srv/consul.deb")
    else:
        shutil.copy(folder / "package/usr/bin/consul", machine.root / "usr/local/bin")
        machine.write("/usr/lib/systemd/system/consul.service", ROLE_UNIT)
        machine.ok("useradd --system --gid bin consul && mkdir /etc/consul /etc/consul.d /var/consul")
        machine.ok("chown consul: /usr/local/bin/consul /var/consul")
    for path in folder.glob("*.pem"):
        machine.write(f"/etc/consul.d/{path.name}", path.read_text())
    machine.write(layout.config_file, json.dumps(config | {"data_dir": layout.data_dir, "disable_update_check": True}))
    machine.write("/root/management.token", MANAGEMENT)
    machine.write("/etc/systemd/system/dependent.service", DEPENDENT_UNIT)
    machine.write("/srv/kill_at_next_step.py", Path(__file__).with_name("kill_at_next_step.py").read_text())
    machine.ok("chown -R consul: /etc/consul* && chmod -R go= /etc/consul*")
    machine.ok("systemctl enable consul && systemctl start --no-block consul")


def get(machine, path):
    """Return the JSON that a machine's agent answers, or None."""
    script = f"import urllib.request as u; print(u.urlopen('http://127.0.0.1:8500/v1/{path}').read().decode())"
    return json.loads(machine.run(f'python3 -I -c "{script}"').stdout or "null")


def put(machine, path, body):
    request = f"u.Request('http://127.0.0.1:8500/v1/{path}', sys.stdin.buffer.read(), method='PUT')"
    script = f"import sys, urllib.request as u; print(u.urlopen({request}).read().decode())"
    return machine.ok(f'python3 -I -c "{script}"', json.dumps(body))


def main_pid(machine, unit="consul"):
    return machine.ok(f"systemctl show --value -p MainPID {unit}")


def running_release(machine):
    """Return the version of pyconsul that Consul's unit runs, or None for Consul."""
    program = machine.ok(f"cat /proc/{main_pid(machine)}/cmdline").split("\0")[0]
    if not program.startswith("/opt/pyconsul/"):
        return None
    return machine.ok(f"{Path(program).parent.parent}/bin/pyconsul version").splitlines()[1].removeprefix("pyconsul v")


def copy_as_next_release(machine, version):
    """Return the path of a checkout that differs only in its version."""
    machine.ok(f"cp -r {CHECKOUT} /srv/next")
    machine.ok(f"""sed -i 's/^VERSION = .*/VERSION = "{version}"/' /srv/next/pyconsul_agent/version.py""")
    return "/srv/next"


def traces(machine, layout):
    """Return all that a switch adds outside the data directory."""
    listing = f"ls -a /etc/systemd/system /run/systemd/system /opt/pyconsul {Path(layout.program).parent}"
    state = f"stat -c '%U %a %s' {layout.program}; systemctl is-enabled consul; dpkg-divert --list; dpkg -l | wc -l"
    return machine.ok(f"{listing}; {state}; cat /etc/passwd")


def run_with_kills(machine, flag, after_kill=lambda step: None):
    """Run `install` again and again, and kill it at each of its steps once. Return the steps."""
    python = "$(dirname $(readlink -f /usr/bin/pyconsul))/python"
    machine.ok("rm -f /srv/steps")
    for _ in range(100):
        done = machine.run(f"{ADMIN} {python} /srv/kill_at_next_step.py /srv/steps install {flag}; exit $?")
        steps = machine.ok("cat /srv/steps").splitlines()
        if done.returncode != KILLED:
            break
        after_kill(steps[-1])
    assert done.returncode == 0, "\n".join([*steps, done.stdout, done.stderr])
    print(f"\n{flag}, {machine.name}: killed at {len(steps)} steps")
    return steps

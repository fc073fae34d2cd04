"""Test machines on an isolated network, built from Linux namespaces.

Each machine has its own address, loopback interface, host name, processes, /etc, /run and /var/lib, so the manual's
commands run on it unchanged. The `commands` directory has stand-ins for sudo, systemctl and `pyconsul install`. All
machines share one working directory, so files need not be copied between them.
"""

from __future__ import annotations

import itertools
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from scripts.lib.host import network
from tests.support.processes import HTTP_PORT, OURS, ROOT, Reply, call
from tests.support.programs import Missing, program
from tests.support.waiting import wait_for

COMMANDS = Path(__file__).with_name("commands")
COMMANDS_TIMEOUT_S = 180
LOG_LINES_SHOWN = 15
UNSHARE = ("unshare", "--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child")
BOOT = """
mount -t tmpfs none /run
mount -t tmpfs none /var/lib
mkdir /run/units /run/etc /run/etc.work
mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc.work /etc
! mountpoint -q /sys/fs/cgroup || umount --lazy /sys/fs/cgroup  # Nomad then leaves cgroups alone
hostname "$0"
rm -f /etc/hosts /etc/resolv.conf
echo "127.0.0.1 localhost $0" > /etc/hosts
echo "nameserver 127.0.0.1" > /etc/resolv.conf
ip link set lo up
export -p > /run/environment
echo up
read -r  # until the test closes the pipe or ends; all processes of the machine end with this one
"""


class Machine:
    """A machine, which starts as soon as it is created. Raises Missing."""

    run_dir = "/run"

    def __init__(self, name: str, address: str, folder: Path, environ: Mapping[str, str]) -> None:
        self.name, self.address, self._folder, self._environ = name, address, folder, environ
        self._init = subprocess.Popen(
            [*UNSHARE, "bash", "-ec", BOOT, name],
            env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self.pid = self._init.pid
        assert self._init.stdout
        if (line := self._init.stdout.readline()) != "up\n":
            self.power_off()
            raise Missing(f"a machine needs root, namespaces and overlayfs: {line.strip()}")

    def __repr__(self) -> str:
        return self.name

    @property
    def is_on(self) -> bool:
        """Whether the machine is running, which it is until `power_off`."""
        return self._init.returncode is None

    def power_off(self) -> None:
        """Kill the machine's processes, which also removes its address and files. Idempotent."""
        if self.is_on:
            self._init.communicate()

    def run(self, script: str) -> str:
        """Run commands in a root shell and return their output. Raises ValueError on the first failure."""
        spaces = {"net": "net", "mount": "mnt", "uts": "uts", "pid": "pid_for_children"}
        enter = ["nsenter", *(f"--{flag}=/proc/{self.pid}/ns/{name}" for flag, name in spaces.items())]
        done = subprocess.run(
            [*enter, "env", "-C", self._folder, "bash", "-euo", "pipefail", "-c", script],
            env=self._environ, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMANDS_TIMEOUT_S,
        )  # fmt: skip
        if done.returncode:
            raise ValueError(f"{self.name}$ {script}\n{(done.stdout + done.stderr)[-1500:]}")
        return done.stdout

    def until_status_passes(self, flags: str = "") -> None:
        """Wait until `status` exits with 0, which it must do within two minutes after routine work."""
        wait_for(lambda: self.run(f"pyconsul status {flags}"), "`status` exits with 0", timeout_s=120, every_s=2)

    def path(self, name: str) -> Path:
        """Return the path at which the test can access a machine's file. Relative names are in the shared directory."""
        return Path(f"/proc/{self.pid}/root{name}") if name.startswith("/") else self._folder / name

    def write(self, name: str, text: str) -> None:
        """Write a file, creating its directory if necessary."""
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)

    def install(self, folder: Path) -> None:
        """Point the `pyconsul` command at the package in this directory. A running agent keeps its old code."""
        # Nomad runs the command without our environment variables.
        self.write("/run/pyconsul", f'PYTHONPATH={shlex.quote(str(folder))} exec {shlex.join(OURS)} "$@"\n')

    def add_unit(self, unit: str, *words: str, token: str = "") -> None:
        """Register a program with `systemctl`. Its CONSUL_HTTP_TOKEN is read from the file `token`."""
        variable = f'export CONSUL_HTTP_TOKEN="$(cat {token})"\n' if token else ""
        self.write(f"/run/units/{unit}", f"{variable}exec {shlex.join(words)}\n")

    def start(self, unit: str, *words: str, token: str = "") -> None:
        """Add a unit and start it."""
        self.add_unit(unit, *words, token=token)
        self.run(f"systemctl start {unit}")

    def log(self, unit: str = "pyconsul") -> str:
        """Return a unit's output, across all restarts."""
        return (self._folder / f"{self.name}-{unit}.log").read_text(errors="replace")

    def inside(self) -> AbstractContextManager[None]:
        """Make this thread open its sockets in the machine's network while the block runs."""
        return network.enter_namespace(f"/proc/{self.pid}/ns/net")

    def call(self, line: str, body: bytes | None = None, *, token: str = "", port: int = HTTP_PORT) -> Reply:
        """Send `METHOD path` to the machine's loopback address and return the response. Raises OSError."""
        method, path = line.split()
        with self.inside():
            return call("127.0.0.1", port, method, path, body, {"X-Consul-Token": token} if token else {})


class Lan:
    """A switch and the machines connected to it, in 10.0.0.0/24. Raises Missing."""

    def __init__(self, folder: Path) -> None:
        for name in ("unshare", "nsenter", "ip", "iptables", "curl"):
            program(name)
        self.folder = folder
        self.machines: list[Machine] = []
        (folder / "bin").mkdir()
        paths = (COMMANDS, folder / "bin", Path(sys.executable).parent, os.environ["PATH"])
        self._environ = {
            **{name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")},
            "PATH": os.pathsep.join(map(str, paths)),
            "HOME": str(folder),
            "CHECKPOINT_DISABLE": "1",
            "MACHINE_FOLDER": str(folder),
        }
        self._switch = Machine("switch", "", folder, self._environ)
        self._switch.run("ip link add name lan up type bridge")

    def provide(self, name: str, path: Path | str) -> None:
        """Put a program into the PATH of all machines."""
        (self.folder / "bin" / name).symlink_to(path)

    def export(self, **variables: str) -> None:
        """Set variables in all later shells of all machines."""
        self._environ.update(variables)

    def add(self, name: str, address: str) -> Machine:
        """Add a machine with nothing running on it."""
        machine = Machine(name, address, self.folder, self._environ)
        self.machines.append(machine)
        machine.install(ROOT)
        cable = f"ip link add name port{len(self.machines)} up master lan type veth peer name eth0 netns {machine.pid}"
        with self._switch.inside():
            subprocess.run(cable.split(), check=True)
        machine.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default dev eth0")
        return machine

    def print_logs(self) -> None:
        """Print the last log lines of each unit and Nomad task."""
        tasks = [host.path("/run").glob("nomad*/alloc/*/alloc/logs/*.stderr.0") for host in self.machines if host.is_on]
        for log in itertools.chain(sorted(self.folder.glob("*.log")), *tasks):
            print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:], sep="\n")

    def power_off(self) -> None:
        """Power off all machines and the switch."""
        for machine in (*self.machines, self._switch):
            machine.power_off()


@contextmanager
def create_lan(folder: Path) -> Iterator[Lan]:
    """Yield a network whose machines stop on exit. Their logs are printed, so pytest shows them after a failure."""
    lan = Lan(folder)
    try:
        yield lan
    finally:
        try:
            lan.print_logs()
        finally:
            lan.power_off()

"""Machines with a real systemd: Debian 12 under `systemd-nspawn`, on a bridge that leads nowhere else."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.network import go_offline
from tests.support.processes import ROOT
from tests.support.programs import Missing, call, installed, program
from tests.support.waiting import wait_for

BRIDGE = "machines0"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,sudo,procps"
SITE = "/opt/pyconsul/lib/python3.11/site-packages"
ENVIRON = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
HIERARCHIES = ("/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified", "/sys/fs/cgroup")
BOOT_S = 120.0


def _make_image(folder: Path) -> None:
    root, pip = folder / "root", (sys.executable, "-m", "pip")
    call("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", root, "http://deb.debian.org/debian")
    call(*pip, "wheel", "--no-deps", "-w", folder, ROOT)
    wanted = ("--python-version=3.11", "--only-binary=:all:")
    call(*pip, "download", *wanted, "-d", root / "wheels", *folder.glob("*.whl"))
    script = """python3 -m venv /opt/pyconsul && /opt/pyconsul/bin/pip install --no-index /wheels/*.whl
        ln -s /opt/pyconsul/bin/pyconsul /usr/local/bin/ && systemctl enable systemd-networkd && : > /etc/machine-id"""
    call("chroot", root, "env", "-i", f"PATH={ENVIRON['PATH']}", "sh", "-ec", script)


class Machine:
    """A container with this checkout's package. Its disks last over boots; /var/lib/pyconsul has 64 MB."""

    def __init__(self, image: Path, folder: Path, number: int, ending: contextlib.ExitStack) -> None:
        self.name, self.address = f"m{number}", f"10.77.0.{number}"
        self.root, self.data, self._log = folder / "root", folder / "data", folder / "console.log"
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("root", "data", "upper", "work"):
            (folder / name).mkdir(parents=True)
        layers = f"lowerdir={image},upperdir={folder}/upper,workdir={folder}/work"
        for kind, options, target in (("overlay", layers, self.root), ("tmpfs", "size=64m", self.data)):
            subprocess.run(["mount", "-t", kind, "-o", options, kind, target], check=True)
            ending.callback(subprocess.run, ["umount", target], check=True)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        (self.root / "etc/resolv.conf").write_text("")
        network = f"[Match]\nName=host0\n[Network]\nAddress={self.address}/24\nLinkLocalAddressing=no\n"
        (self.root / "etc/systemd/network/10-host0.network").write_text(network)
        # Without a systemd outside, nobody else gives each container a control group of its own.
        hierarchies = [each for each in HIERARCHIES if Path(each, "cgroup.procs").exists()]
        self._groups = [Path(each, f"pyconsul-test-{os.getpid()}-{number}") for each in hierarchies]
        for group in self._groups:
            group.mkdir()
            ending.callback(_remove_group, group)
        ending.callback(self.power_off)

    def boot(self) -> None:
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in self._groups)
        words = [
            "systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--console=pipe", "--resolv-conf=off",
            "--link-journal=no", f"--machine={self.name}", f"--directory={self.root}", f"--network-bridge={BRIDGE}",
            f"--bind-ro={ROOT}/pyconsul_agent:{SITE}/pyconsul_agent", f"--bind={self.data}:/var/lib/pyconsul",
        ]  # fmt: skip
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["sh", "-ec", f'{enter}exec "$@"', "-", *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        wait_for(self._is_up, timeout_s=BOOT_S, every_s=0.5, what=f"the boot of {self.name}")

    def _is_up(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self._log.read_text()
        return bool(self._init()) and self.run("systemctl is-system-running").stdout.strip() in ("running", "degraded")

    def _init(self) -> str:
        """The process ID of its systemd, once that runs."""
        assert self._process is not None
        found = ["pgrep", "-P", str(self._process.pid), "-x", "systemd"]
        return subprocess.run(found, capture_output=True, text=True).stdout.strip()

    def power_off(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            self._process.wait(BOOT_S)

    def run(self, line: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        """A line for root's shell."""
        words = [shutil.which("nsenter"), "--all", f"--target={self._init()}", "sh", "-c", line]
        return subprocess.run(words, input=typed, capture_output=True, text=True, env=ENVIRON, timeout=300)

    def ok(self, line: str, typed: str = "") -> str:
        """The output of a line that must succeed."""
        done = self.run(line, typed)
        assert done.returncode == 0, done.stdout + done.stderr + self.run("journalctl -n 40 -u pyconsul").stdout
        return done.stdout.strip()

    def shown(self, name: str) -> str:
        """A property of the agent's unit."""
        return self.ok(f"systemctl show --value -p {name} pyconsul")


def _remove_group(group: Path) -> None:
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)


@contextlib.contextmanager
def machines(count: int) -> Iterator[list[Machine]]:
    """So many, booted. Raises Missing."""
    for name in ("debootstrap", "systemd-nspawn", "nsenter", "ip", "pgrep"):
        program(name)
    if os.geteuid() != 0 or not go_offline():
        raise Missing("containers need root and a network namespace")
    image = installed("systemd", (ROOT / "pyproject.toml",), _make_image) / "root"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as ending:
        subprocess.run(["ip", "link", "add", BRIDGE, "up", "type", "bridge"], check=True)
        ending.callback(subprocess.run, ["ip", "link", "delete", BRIDGE], check=True)
        made = [Machine(image, Path(folder, str(number)), number, ending) for number in range(1, count + 1)]
        for machine in made:
            machine.boot()
        yield made

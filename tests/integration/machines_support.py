"""Machines with a real systemd: Debian 12 under `systemd-nspawn`, on a bridge that leads nowhere else.

Most have Debian's Python in /usr/bin, and the one that this checkout needs in /usr/local/bin.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from scripts.lib.host.network import go_offline
from tests.support.processes import ROOT
from tests.support.programs import Missing, call, ensure_installed, program
from tests.support.releases import PREVIOUS_RELEASE, RELEASES
from tests.support.waiting import wait_for

BRIDGE = "machines0"
PACKAGES = "systemd,systemd-sysv,systemd-container,dbus,python3,python3-venv,sudo,procps,iproute2"
VERSION_FILE = ROOT / ".python-version"
VERSION = VERSION_FILE.read_text().strip()
ADD_PYTHON = ROOT / "scripts/add-python"
INTERPRETER = f"/usr/local/python/bin/python{VERSION}"
"""The file that /usr/local/bin/python3 leads to."""
SITE = f"/opt/pyconsul/lib/python{VERSION}/site-packages"
CHECKOUT = "/srv/checkout"
DOWNLOADS = "/srv/downloads"
EXAMPLE_REQUIREMENTS = ROOT / "examples/frameworks/requirements.txt"
LOCK_FILE = ROOT / "requirements/runtime.txt"
PIP = (sys.executable, "-m", "pip")
ENVIRON = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
HIERARCHIES = ("/sys/fs/cgroup/systemd", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup/unified", "/sys/fs/cgroup")
CPU_WEIGHTS = {"cpu.shares": 8 * 1024, "cpu.weight": 8 * 100}
"""Eight times the default weight, in cgroup v1 and v2.

Gossip marks an agent as failed if its restart takes more than about four seconds. A real machine has its own
processor, but these share two with other tests, which can make a restart slower than that.
"""
BOOT_S = 120.0
COMMAND_S = 900.0


def _make_debian(folder: Path) -> None:
    root = folder / "root"
    call("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", root, "http://deb.debian.org/debian")
    (root / "usr/bin/kill").unlink()  # minimal systems lack it


def _prepare_root(root: Path, *requirements: str | Path) -> None:
    """Create a Debian system with both Pythons, and the wheels that this checkout and `requirements` need."""
    call("cp", "-aT", ensure_installed("debian12", (Path(__file__),), _make_debian) / "root", root)
    call(ADD_PYTHON, root)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    requirements += (*project["project"]["dependencies"], *project["build-system"]["requires"])
    _download(root, "-r", LOCK_FILE)
    _download(root, "-r", ROOT / "requirements/build.txt")
    _download(root, *requirements)  # these must not reach a pinned installation
    (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    _run_in(root, "SYSTEMD_OFFLINE=1 systemctl enable systemd-networkd && : > /etc/machine-id")
    _run_in(root, f"python3 -m compileall -q /usr/local/python/lib/python{VERSION}")  # the agent's user cannot


def _download(root: Path, *requirements: str | Path) -> None:
    call(*PIP, "download", "--only-binary=:all:", f"--python-version={VERSION}", "-d", root / "wheels", *requirements)


def _run_in(root: Path, script: str) -> None:
    call("chroot", root, "env", "-i", f"PATH={ENVIRON['PATH']}", "sh", "-ec", script)


def _make_image(folder: Path) -> None:
    """Install the packages that this checkout needs in /opt/pyconsul. Its code is mounted over the installed one."""
    root = folder / "root"
    _prepare_root(root)
    _copy_checkout(root / "srv/first")
    script = f"""{INTERPRETER} -m venv /opt/pyconsul && cd /srv/first
        /opt/pyconsul/bin/pip install -r requirements/runtime.txt && /opt/pyconsul/bin/pip install --no-deps .
        ln -s /opt/pyconsul/bin/pyconsul /usr/local/bin/"""
    _run_in(root, script)


def _make_released_image(folder: Path) -> None:
    """Install the previous release as its production guide says."""
    root, archive = folder / "root", folder / "released.tar"
    _prepare_root(root)
    call("git", "-C", ROOT, "archive", "-o", archive, "--prefix=released/", RELEASES[PREVIOUS_RELEASE])
    call("tar", "-C", root / "srv", "-xf", archive)
    for lock in ("runtime", "build"):
        _download(root, "-r", root / f"srv/released/requirements/{lock}.txt")
    _run_in(root, "/srv/released/scripts/install")


def _make_bare_image(folder: Path) -> None:
    """Create a system with SSH and rsync, and download what the production guides install on it."""
    root = folder / "root"
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    _prepare_root(root, "-r", EXAMPLE_REQUIREMENTS, *extras["pytest"])
    for name in ("/etc/hosts", "/etc/resolv.conf"):
        shutil.copy(name, root / "etc")
    _apt(root, "update")
    _apt(root, "install", "--no-install-recommends", "openssh-server", "rsync")
    _apt(root, "install", "--download-only", "curl", "redis-server")


def _make_image_without_python(folder: Path) -> None:
    root = folder / "root"
    call("cp", "-aT", ensure_installed("debian12", (Path(__file__),), _make_debian) / "root", root)
    for name in ("/etc/hosts", "/etc/resolv.conf"):
        shutil.copy(name, root / "etc")
    _apt(root, "update")
    _apt(root, "install", "--no-install-recommends", "curl", "libcap2-bin")
    _apt(root, "purge", "python3*")
    _apt(root, "install", "--download-only", "--no-install-recommends", "cron", "needrestart", "supervisor")
    _run_in(root, "SYSTEMD_OFFLINE=1 systemctl enable systemd-networkd && : > /etc/machine-id")


def _apt(root: Path, *arguments: str) -> None:
    environ = ("DEBIAN_FRONTEND=noninteractive", "SYSTEMD_OFFLINE=1", "TMPDIR=/tmp")
    call("chroot", root, "env", *environ, "apt-get", "-y", *arguments)


def _make_downloads(folder: Path) -> None:
    """Build this checkout into `first`, and with the next package revision into `next`."""
    checkout = _copy_checkout(folder / "checkout")
    for name, revision in (("first", 1), ("next", 2)):
        (checkout / "packaging/revision").write_text(f"{revision}\n")
        call("env", "SOURCE_DATE_EPOCH=1800000000", checkout / "scripts/package", folder / name)


@functools.cache
def build_downloads() -> Path:
    """Return the directory with two builds of this checkout, in `first` and `next`. Raises Missing."""
    parts = ("pyconsul_agent", "packaging", "requirements")
    sources = (path for part in parts for path in (ROOT / part).rglob("*") if path.is_file() and path.suffix != ".pyc")
    return ensure_installed("downloads", (ROOT / "scripts/package", *sorted(sources)), _make_downloads)


def _nspawn(image: Path) -> list[str]:
    """Return the command that runs the image's systemd-nspawn, so that the host needs no package of systemd."""
    (loader,) = image.glob("usr/lib/*-linux-gnu/ld-linux-*.so.*")
    libraries = f"{loader.parent}:{loader.parent}/systemd"
    return [str(loader), "--library-path", libraries, str(image / "usr/bin/systemd-nspawn")]


class Machine:
    """A container with a read-only `mount`. Its disks last over boots; /var/lib/pyconsul has 64 MB."""

    def __init__(self, image: Path, folder: Path, number: int, mount: str, stack: contextlib.ExitStack) -> None:
        self._image, self._mount = image, mount
        self.has_data_disk = True
        self.name, self.address = f"m{number}", f"10.77.0.{number}"
        self.root, self.data, self._log = folder / "root", folder / "data", folder / "console.log"
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("root", "data", "upper", "work"):
            (folder / name).mkdir(parents=True)
        layers = f"lowerdir={image},upperdir={folder}/upper,workdir={folder}/work"
        for kind, options, target in (("overlay", layers, self.root), ("tmpfs", "size=64m", self.data)):
            subprocess.run(["mount", "-t", kind, "-o", options, kind, target], check=True)
            stack.callback(subprocess.run, ["umount", target], check=True)
        self._write_host_files()
        # Without a systemd outside, nobody else gives each container a control group of its own.
        hierarchies = [hierarchy for hierarchy in HIERARCHIES if Path(hierarchy, "cgroup.procs").exists()]
        self._groups = [Path(hierarchy, f"pyconsul-test-{os.getpid()}-{number}") for hierarchy in hierarchies]
        for group in self._groups:
            group.mkdir()
            stack.callback(_remove_group, group)
            for name, weight in CPU_WEIGHTS.items():
                if (group / name).exists():
                    (group / name).write_text(str(weight))
        stack.callback(self.power_off)

    def _write_host_files(self) -> None:
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.write("/etc/resolv.conf", "")
        network = f"[Match]\nName=host0\n[Network]\nAddress={self.address}/24\nLinkLocalAddressing=no\n"
        self.write("/etc/systemd/network/10-host0.network", network)

    def write(self, path: str, text: str) -> None:
        """Write a file of the machine, which may be off."""
        (self.root / path.lstrip("/")).write_text(text)

    def copy_disk_of(self, other: Machine) -> None:
        """Take another machine's programs, settings and data, and keep this one's host name and address."""
        for name in ("etc", "opt"):
            subprocess.run(["cp", "-a", "--update", other.root / name, self.root], check=True)
        subprocess.run(["cp", "-aT", other.data, self.data], check=True)
        self._write_host_files()

    def boot(self, until: str = "systemctl is-system-running | grep -E 'running|degraded'") -> None:
        """Start the machine, and wait until the line `until` succeeds on it."""
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in self._groups)
        words = [*_nspawn(self._image), "--boot", "--register=no", "--keep-unit", "--console=pipe", "--resolv-conf=off"]
        words += ["--link-journal=no", f"--machine={self.name}", f"--network-bridge={BRIDGE}"]
        words += [f"--directory={self.root}", f"--bind-ro={self._mount}"]
        words += [f"--bind={self.data}:/var/lib/pyconsul"] if self.has_data_disk else []
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["sh", "-ec", f'{enter}exec "$@"', "-", *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        wait_for(lambda: self._is_up(until), timeout_s=BOOT_S, every_s=0.5, what=f"the boot of {self.name}")

    def _is_up(self, line: str) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self._log.read_text()
        return bool(self._init()) and self.run(line).returncode == 0

    def _init(self) -> str:
        """The process ID of its systemd, once that runs."""
        assert self._process is not None
        command = ["pgrep", "-P", str(self._process.pid), "-x", "systemd"]
        return subprocess.run(command, capture_output=True, text=True).stdout.strip()

    def power_off(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGTERM)
            self._process.wait(BOOT_S)

    def run(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """A line for root's shell."""
        words = [shutil.which("nsenter"), "--all", f"--target={self._init()}", "sh", "-c", line]
        return subprocess.run(words, input=stdin, capture_output=True, text=True, env=ENVIRON, timeout=COMMAND_S)

    def ok(self, line: str, stdin: str = "") -> str:
        """The output of a line that must succeed."""
        done = self.run(line, stdin)
        assert done.returncode == 0, done.stdout + done.stderr + self.run("journalctl -n 40 -u pyconsul").stdout
        return done.stdout.strip()

    def shown(self, name: str) -> str:
        """A property of the agent's unit."""
        return self.ok(f"systemctl show --value -p {name} pyconsul")


def _copy_checkout(target: Path) -> Path:
    """Copy what an installation needs, so that edits during the test have no effect."""
    target.mkdir()
    parts = ("pyconsul_agent", "scripts", "examples", "requirements", "packaging")
    files = ("pyproject.toml", "README.md", "LICENSE", ".python-version")
    subprocess.run(["cp", "-a", *(ROOT / part for part in (*parts, *files)), target], check=True)
    # Tests that run under `umask 077` leave private bytecode files, which `install` cannot fix on a read-only mount.
    subprocess.run(["chmod", "-R", "a+rX", target], check=True)
    return target


def _remove_group(group: Path) -> None:
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)


@contextlib.contextmanager
def create_machines(
    count: int,
    *,
    is_released: bool = False,
    is_bare: bool = False,
    has_python: bool = True,
    has_data_disk: bool = True,
    boot_count: int | None = None,
) -> Iterator[list[Machine]]:
    """Make machines, and boot the first `boot_count`, or all. Raises Missing.

    /opt/pyconsul has this checkout's package. With `is_released` it has the previous release, and the checkout
    is in CHECKOUT. With `is_bare` the checkout is there too, and pyconsul is not installed. A machine without Python
    has only the result of `build_downloads`, in DOWNLOADS.
    """
    for name in ("debootstrap", "micromamba", "nsenter", "ip", "pgrep"):
        program(name)
    if os.geteuid() != 0 or not go_offline():
        raise Missing("containers need root and a network namespace")
    recipe = (Path(__file__), ADD_PYTHON, VERSION_FILE, ROOT / "tests/support/releases.py")
    sources = (*recipe, ROOT / "pyproject.toml", LOCK_FILE)
    if not has_python:
        image = ensure_installed("without-python", recipe, _make_image_without_python) / "root"
    elif is_bare:
        image = ensure_installed("bare", (*sources, EXAMPLE_REQUIREMENTS), _make_bare_image) / "root"
    elif is_released:
        image = ensure_installed("released", sources, _make_released_image) / "root"
    else:
        image = ensure_installed("systemd", sources, _make_image) / "root"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        subprocess.run(["ip", "link", "add", BRIDGE, "up", "type", "bridge"], check=True)
        stack.callback(subprocess.run, ["ip", "link", "delete", BRIDGE], check=True)
        checkout = _copy_checkout(Path(folder, "checkout"))
        if not has_python:
            mount = f"{build_downloads()}:{DOWNLOADS}"
        elif is_released or is_bare:
            mount = f"{checkout}:{CHECKOUT}"
        else:
            mount = f"{checkout}/pyconsul_agent:{SITE}/pyconsul_agent"
        all_machines = [
            Machine(image, Path(folder, str(number)), number, mount, stack) for number in range(1, count + 1)
        ]
        for machine in all_machines[:boot_count]:
            machine.has_data_disk = has_data_disk
            machine.boot()
        yield all_machines

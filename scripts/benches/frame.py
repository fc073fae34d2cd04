"""What every subject needs: agents of several makes side by side, their CPU time, load by wrk.

A *make* is a program that can be an agent: this tree, a commit of it (`--against`), a real Consul. A subject starts the
same cluster of each make, warms them up, and measures them in turn, round after round; what is printed is the median
over the rounds of (ours / theirs), with the smallest and largest. Two processors shared with others make absolute
figures worthless and even a ratio noisy, so CPU time per request is given too, and how busy others kept the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from pyconsul_agent.env.shortcuts import VARIABLE
from tests.support.processes import HTTP_PORT, ROOT, TICKS, AgentProcess, words_of
from tests.support.programs import Missing, program, real_consul

FIRST_ADDRESS = 11
START_TIMEOUT_S = 30.0
OURS, CONSUL = "ours", "consul"
PER_TXN = 64
"""Operations in a transaction, the most there may be."""

T = TypeVar("T")


def count(text: str) -> int:
    """An option's value that counts something."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be 1 or more")
    return int(text)


def parser(doc: str | None, *, rounds: int, seconds: float) -> argparse.ArgumentParser:
    """The options that all subjects have."""
    made = argparse.ArgumentParser(
        prog="scripts/bench", description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument("--rounds", type=count, default=rounds, help=f"how often each is measured ({rounds})")
    made.add_argument("--seconds", type=float, default=seconds, help=f"length of one measurement ({seconds:g})")
    made.add_argument("--against", metavar="REV", help="also measure this commit of the project")
    made.add_argument("--general", action="store_true", help="also measure this tree without its shortcuts")
    made.add_argument("--no-consul", action="store_true", help="without a real Consul")
    made.add_argument("--net", default="127.0.60", help="agents live on NET.11 and up, on Consul's ports (127.0.60)")
    made.add_argument("--data", default="/var/tmp", help="folder on a real disk for the data directories (/var/tmp)")
    made.add_argument("--python", default=sys.executable, help="interpreter of our agents")
    return made


# --- makes and agents -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Make:
    """A program that can be an agent, and the folder to start it in."""

    label: str
    command: tuple[str, ...]
    folder: Path


@contextlib.contextmanager
def makes(options: argparse.Namespace) -> Iterator[list[Make]]:
    """Ours first, then what the options ask for; Python code is compiled before."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch:
        found = [Make(OURS, (options.python, "-m", "pyconsul_agent"), ROOT)]
        tree = Path(scratch) / "tree"
        print(f"interpreter: {interpreter(options.python)}; {os.cpu_count()} processors", flush=True)
        try:
            if options.against:
                git("worktree", "add", "--detach", "--force", str(tree), options.against)
                label = git("rev-parse", "--short", options.against)
                found.append(Make(label, (options.python, "-m", "pyconsul_agent"), tree))
            side_by_side(found, lambda make: compile_python(options.python, make.folder))
            if options.general:
                found.append(Make("general", ("env", f"{VARIABLE}=0", *found[0].command), ROOT))
            if not options.no_consul:
                try:
                    found.append(Make(CONSUL, (real_consul(),), Path(scratch)))
                    print(f"{CONSUL}: {first_line(*found[-1].command, 'version')}", flush=True)
                except Missing as error:
                    print(f"without a real Consul: {error}", flush=True)
            yield found
        finally:
            if tree.exists():
                git("worktree", "remove", "--force", str(tree))


_BUILD = """
import json, os, platform, sys, sysconfig
flags = [str(sysconfig.get_config_var(name)) for name in ("CONFIG_ARGS", "PY_CORE_CFLAGS")]
print(json.dumps([platform.python_version(), os.path.realpath(sys.executable), " ".join(flags)]))
"""


def interpreter(python: str) -> str:
    """Version and path of a Python, and whether it was built with profile-guided optimization."""
    version, path, flags = json.loads(first_line(python, "-c", _BUILD))
    if "--enable-optimizations" in flags or "-fprofile-use" in flags:
        build = "PGO (by its build flags)"
    elif Path(path).parent == Path("/usr/bin") and Path("/etc/debian_version").exists():
        build = "PGO (as Debian's package)"  # its sysconfig describes another build, that of the shared library
    else:
        build = "NO PGO in its build flags"
    return f"Python {version}, {path}, {build}"


def first_line(*command: str) -> str:
    """Of what a program prints."""
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"bench: {error}")
    return done.stdout.partition("\n")[0]


def side_by_side(found: Sequence[Make], prepare: Callable[[Make], T]) -> dict[str, T]:
    """What `prepare` gives for each make, by label; all run at the same time."""
    with ThreadPoolExecutor(len(found)) as threads:
        return dict(zip((make.label for make in found), threads.map(prepare, found), strict=True))


def git(*arguments: str) -> str:
    """What a git command in this repository prints."""
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"bench: git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


def compile_python(python: str, folder: Path) -> None:
    """Byte code beside the sources, so that no start measures the compiler."""
    subprocess.run([python, "-m", "compileall", "-q", "pyconsul_agent"], cwd=folder, check=True)


class Server(AgentProcess):
    """A running agent, mostly in server mode."""

    def __init__(
        self, make: Make, name: str, address: str, folder: Path, flags: Sequence[str], fixed: Sequence[str]
    ) -> None:
        """`fixed` are words that are no flags of this one alone."""
        self.make, self.name, self.flags = make, name, tuple(flags)
        super().__init__(
            words_of(make.command, name, address, folder / name, *fixed, *flags),
            address, folder / f"{name}.log", folder=make.folder, environ={"PYTHONPATH": str(make.folder)},
        )  # fmt: skip

    @property
    def url(self) -> str:
        """Where its HTTP API is."""
        return f"http://{self.address}:{HTTP_PORT}"

    def request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Status and body. Raises OSError when there is no answer."""
        reply = self.call(method, path, body, timeout_s=10)
        return reply.status, reply.body

    def put(self, path: str, body: bytes) -> None:
        """A PUT that must succeed. Raises RuntimeError."""
        status, answer = self.request("PUT", path, body)
        if status != 200:
            raise RuntimeError(f"{self.name} refused {path}: {status} {answer[:300]!r}")

    def transact(self, operations: Sequence[object]) -> None:
        """Apply operations in as few transactions as may be."""
        for begin in range(0, len(operations), PER_TXN):
            self.put("/v1/txn", json.dumps(operations[begin : begin + PER_TXN]).encode())

    def tried(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """The same; (0, b"") when there is no answer."""
        try:
            return self.request(method, path, body)
        except OSError:
            return 0, b""


class Fleet:
    """Servers of all makes, started here and gone at the end."""

    def __init__(self, net: str, folder: Path, multiplier: int = 1) -> None:
        """`multiplier` is the servers' `raft_multiplier`."""
        self._net, self._folder, self._multiplier = net, folder, multiplier
        self._hosts = itertools.count(FIRST_ADDRESS)
        self._servers: list[Server] = []

    def cluster(self, make: Make, count: int = 1, extra: Sequence[str] = ()) -> list[Server]:
        """`count` servers that know each other, the leader first. Each has a data directory on disk."""
        servers: list[Server] = []
        for number in range(count):
            expect = ["-bootstrap"] if count == 1 else [f"-bootstrap-expect={count}"]
            join = [f"-retry-join={servers[0].address}", "-retry-interval=1s"] if number else []
            servers.append(self.start(make, [*expect, *join, *extra]))
        for server in servers:
            until(lambda at=server: leader_of(at) != "", START_TIMEOUT_S, f"{make.label} has no leader")
        if count > 1:  # a leader right after its election is busy with its followers
            until(lambda: peers_of(servers[0]) == count, START_TIMEOUT_S, f"{make.label}: not all are peers")
        leader = leader_of(servers[0]).partition(":")[0]
        return sorted(servers, key=lambda server: server.address != leader)

    def start(self, make: Make, flags: Sequence[str]) -> Server:
        """Start a server on an address of its own and do not wait for it."""
        address = self._address()
        return self._launch(make, f"{make.label}-{address.rpartition('.')[2]}", address, flags)

    def again(self, server: Server, *, moved: bool = False) -> Server:
        """Start a stopped server again as it was, on its data; `moved`: on an address that nobody had before."""
        return self._launch(server.make, server.name, self._address() if moved else server.address, server.flags)

    def _address(self) -> str:
        return f"{self._net}.{next(self._hosts)}"

    def client(self, make: Make, servers: Sequence[Server], extra: Sequence[str] = ()) -> Server:
        """A client agent of these servers, once it knows their leader."""
        joins = [f"-retry-join={server.address}" for server in servers]
        address = self._address()
        name = f"{make.label}-{address.rpartition('.')[2]}"
        made = self._launch(make, name, address, [*joins, "-retry-interval=1s", *extra], server=False)
        until(lambda: leader_of(made) != "", START_TIMEOUT_S, f"{make.label}: no leader at the client")
        return made

    def restart(self, server: Server) -> Server:
        """Start a stopped single server again, on its data."""
        return self._launch(server.make, server.name, server.address, ["-bootstrap"])

    def _launch(self, make: Make, name: str, address: str, flags: Sequence[str], *, server: bool = True) -> Server:
        fixed = ["-disable-host-node-id", f"-hcl=performance{{raft_multiplier={self._multiplier}}}"]
        fixed.append("-hcl=disable_update_check=true")
        made = Server(make, name, address, self._folder, flags, [*(["-server"] if server else []), *fixed])
        self._servers.append(made.start())
        return made

    def stop(self, server: Server) -> None:
        """End one at once."""
        server.kill()

    def close(self) -> None:
        """End all."""
        for server in self._servers:
            self.stop(server)


@contextlib.contextmanager
def fleet(options: argparse.Namespace, *, multiplier: int = 1) -> Iterator[Fleet]:
    """A Fleet; when something fails the ends of its logs are shown."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch:
        made = Fleet(options.net, Path(scratch), multiplier)
        try:
            yield made
        except BaseException:
            for log in sorted(Path(scratch).glob("*.log")):
                print(f"--- {log.name}\n{log.read_text(errors='replace')[-2000:]}", file=sys.stderr)
            raise
        finally:
            made.close()


def leader_of(server: Server) -> str:
    """`ip:port` of the leader, "" while there is none."""
    if not server.runs:
        raise RuntimeError(f"{server.log_path.name} has ended")
    status, body = server.tried("GET", "/v1/status/leader")
    return body.decode().strip().strip('"') if status == 200 else ""


def peers_of(server: Server) -> int:
    """How many raft peers a server knows."""
    status, body = server.request("GET", "/v1/status/peers")
    return body.count(b":") if status == 200 else 0


def until(look: Callable[[], bool], timeout_s: float, what: str) -> None:
    """Wait until `look` says so. Raises TimeoutError with `what`."""
    end = time.monotonic() + timeout_s
    while not look():
        if time.monotonic() > end:
            raise TimeoutError(what)
        time.sleep(0.05)


# --- load -----------------------------------------------------------------------------------------------------

_DONE = """
function done(summary, latency, requests)
  local e = summary.errors
  io.write(string.format("BENCH %d %d %d %d %d\\n", summary.requests, summary.duration, latency:percentile(50),
    latency:percentile(99), e.connect + e.read + e.write + e.status + e.timeout))
end
"""


@dataclass(frozen=True)
class Load:
    """One measurement. Times in seconds; `cpu_s` is of the servers measured, `others` the share of the machine's
    processors that neither they nor the load generator used.
    """

    requests: int
    duration_s: float
    p50_s: float
    p99_s: float
    errors: int
    cpu_s: float
    others: float
    generator_s: float = 0.0
    """Processor time of the load generator."""
    cpu_by_process_s: tuple[float, ...] = ()
    """The parts of `cpu_s`, in the order of the agents."""
    way: str = ""
    """The agents that the requests went to, where that was looked at."""
    astray: bool = False
    """Whether that is another way than the case asks for."""

    @property
    def rate(self) -> float:
        """Requests per second."""
        return self.requests / self.duration_s

    @property
    def cpu_us(self) -> float:
        """Microseconds of processor per request."""
        return self.cpu_s / max(self.requests, 1) * 1e6


def wrk(
    servers: Sequence[Server], path: str, seconds: float, *, connections: int = 32, script: str = "", base: str = ""
) -> Load:
    """Load the first of `servers` by `wrk -t1`; the CPU time of all of them counts.

    `script` is Lua to add, `base` another address than that of its HTTP API.
    """
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        file.write(script + _DONE)
        file.flush()
        command = [
            program("wrk"), "-t1", f"-c{connections}", f"-d{int(seconds) + 1}s", "-s", file.name,
            (base or servers[0].url) + path,
        ]  # fmt: skip
        meter = Meter(servers)
        output = _interrupted(command, seconds)
    line = next(line for line in output.splitlines() if line.startswith("BENCH "))
    requests, duration, p50, p99, errors = map(int, line.split()[1:])
    return Load(requests, duration / 1e6, p50 / 1e6, p99 / 1e6, errors, *meter.read())


def _interrupted(command: Sequence[str], seconds: float) -> str:
    """What wrk prints when SIGINT ends it after `seconds` of load: its own `-d` knows only whole ones."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL) as process:
        while process.poll() is None and len(os.listdir(f"/proc/{process.pid}/task")) < 2:
            time.sleep(0.002)  # the load begins with its second thread
        time.sleep(max(0.05, seconds - 0.05))  # which looks for the end every 0.1 s
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, output)
    return output


class Meter:
    """Processor time since this was made. The load generator is a child process that ends meanwhile."""

    def __init__(self, servers: Sequence[AgentProcess]) -> None:
        self._servers = servers
        self._began, self._busy = self._used(), Busy()

    def _used(self) -> list[float]:
        times = os.times()
        return [times.children_user + times.children_system, *(server.cpu_s() for server in self._servers)]

    def read(self) -> tuple[float, float, float, tuple[float, ...]]:
        """Return `cpu_s`, `others`, `generator_s` and `cpu_by_process_s` of a Load."""
        generator, *servers = (now - began for now, began in zip(self._used(), self._began, strict=True))
        return sum(servers), self._busy.others(sum(servers) + generator), generator, tuple(servers)


class Busy:
    """How much of the machine's processors was used since this was made."""

    def __init__(self) -> None:
        self._used, self._total = _processors()

    def others(self, own_s: float) -> float:
        """Share (0..1) used by others than those who used `own_s`."""
        used, total = _processors()
        if total <= self._total:
            return 0.0
        return max(0.0, (used - self._used - own_s) / (total - self._total))


def _processors() -> tuple[float, float]:
    """(busy, all) processor seconds since boot."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return (sum(ticks) - ticks[3] - ticks[4]) / TICKS, sum(ticks) / TICKS


def spread(values: Sequence[float]) -> str:
    """Median (least-most)."""
    if not values:
        return "-"
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def need_wrk() -> None:
    """End the program in one line when there is no wrk."""
    if shutil.which("wrk") is None:
        sys.exit("bench: no `wrk` on this machine (Debian package wrk)")

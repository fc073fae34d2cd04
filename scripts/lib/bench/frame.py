"""Shared benchmark code: runs agents side by side, measures their CPU time and generates load with wrk.

A `Make` is an agent implementation: this checkout, another commit (`--against`) or Consul. A benchmark starts the same
cluster for each implementation, warms them up and measures them in turn for several rounds. It prints the median,
minimum and maximum of the per-round ratio of this checkout to the other implementation. On two shared CPUs, absolute
figures are meaningless and even ratios are noisy, so the output also shows CPU time per request and the load from other
processes.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import resource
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

from pyconsul_agent.env.shortcuts import ENV_VAR
from tests.support.processes import HTTP_PORT, ROOT, TICKS, AgentProcess, words_of
from tests.support.programs import Missing, program, real_consul
from tests.support.waiting import wait_for

FIRST_ADDRESS = 11
START_TIMEOUT_S = 30.0
OURS, CONSUL = "ours", "consul"
PER_TXN = 64
"""The maximum number of operations in a transaction."""
DIALS_AT_ONCE = 100
DNS_PAUSE_S, DNS_REPLY_S, DNS_GIVE_UP_S = 0.001, 0.5, 10.0
"""When polling DNS for a change: the pause between queries, and the timeouts for one reply and for the change."""


def count(text: str) -> int:
    """Parse an option value as a positive integer."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be 1 or more")
    return int(text)


def parser(doc: str | None, *, rounds: int, seconds: float) -> argparse.ArgumentParser:
    """Return a parser with the options that all benchmarks share."""
    arg_parser = argparse.ArgumentParser(
        prog="scripts/bench", description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    arg_parser.add_argument("--rounds", type=count, default=rounds, help=f"number of rounds ({rounds})")
    arg_parser.add_argument("--seconds", type=float, default=seconds, help=f"seconds per measurement ({seconds:g})")
    arg_parser.add_argument("--against", metavar="REV", help="also measure this commit of the project")
    arg_parser.add_argument("--general", action="store_true", help="also measure this checkout without its shortcuts")
    arg_parser.add_argument("--no-consul", action="store_true", help="do not measure Consul")
    arg_parser.add_argument(
        "--net", default="127.0.60", help="agents listen on NET.11 and up, on Consul's ports (127.0.60)"
    )
    arg_parser.add_argument(
        "--data", default="/var/tmp", help="where to put the data directories; use a real disk (/var/tmp)"
    )
    arg_parser.add_argument("--python", default=sys.executable, help="Python interpreter for the pyconsul agents")
    return arg_parser


# --- implementations and agents -------------------------------------------------------------------------------


@dataclass(frozen=True)
class Make:
    """An agent implementation: its command and the directory to run it in."""

    label: str
    command: tuple[str, ...]
    folder: Path


@contextlib.contextmanager
def makes(options: argparse.Namespace) -> Iterator[list[Make]]:
    """Provide the implementations to measure: this checkout, then any that the options add. Precompiles Python code."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch:
        builds = [Make(OURS, (options.python, "-m", "pyconsul_agent"), ROOT)]
        tree = Path(scratch) / "tree"
        print(f"interpreter: {interpreter(options.python)}; {os.cpu_count()} processors", flush=True)
        try:
            if options.against:
                git("worktree", "add", "--detach", "--force", str(tree), options.against)
                label = git("rev-parse", "--short", options.against)
                builds.append(Make(label, (options.python, "-m", "pyconsul_agent"), tree))
            side_by_side(builds, lambda make: compile_python(options.python, make.folder))
            if options.general:
                builds.append(Make("general", ("env", f"{ENV_VAR}=0", *builds[0].command), ROOT))
            if not options.no_consul:
                try:
                    builds.append(Make(CONSUL, (real_consul(),), Path(scratch)))
                    print(f"{CONSUL}: {first_line(*builds[-1].command, 'version')}", flush=True)
                except Missing as error:
                    print(f"skipping Consul: {error}", flush=True)
            yield builds
        finally:
            if tree.exists():
                git("worktree", "remove", "--force", str(tree))


_BUILD = """
import json, os, platform, ssl, sys, sysconfig
flags = [str(sysconfig.get_config_var(name)) for name in ("CONFIG_ARGS", "PY_CORE_CFLAGS")]
print(json.dumps([platform.python_version(), ssl.OPENSSL_VERSION, os.path.realpath(sys.executable), " ".join(flags)]))
"""


def interpreter(python: str) -> str:
    """Describe an interpreter: its version, OpenSSL and path, and whether it has profile-guided optimization."""
    version, openssl, path, flags = json.loads(first_line(python, "-c", _BUILD))
    if "--enable-optimizations" in flags or "-fprofile-use" in flags:
        build = "PGO (by its build flags)"
    elif Path(path).parent == Path("/usr/bin") and Path("/etc/debian_version").exists():
        build = "PGO (as Debian's package)"  # its sysconfig describes the shared library's build instead
    else:
        build = "NO PGO in its build flags"
    return f"Python {version}, {openssl}, {path}, {build}"


def first_line(*command: str) -> str:
    """Run a program and return the first line of its output."""
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"bench: {error}")
    return done.stdout.partition("\n")[0]


def side_by_side[T](found: Sequence[Make], prepare: Callable[[Make], T]) -> dict[str, T]:
    """Run `prepare` for all implementations concurrently, and return the results by label."""
    with ThreadPoolExecutor(len(found)) as threads:
        return dict(zip((make.label for make in found), threads.map(prepare, found), strict=True))


def private_mib(process: AgentProcess) -> float:
    """Return the memory that a limit must cover. That excludes mapped files, which the kernel can drop.

    Compare this between programs. Resident memory would count the pages of Consul's large executable against it.
    """
    return process.memory_kib("RssAnon") / 1024


def peak_private_mib(process: AgentProcess) -> float:
    """Estimate the highest private memory. Linux records only the peak of resident memory, so subtract the files."""
    return (process.memory_kib("VmHWM") - process.memory_kib("RssFile")) / 1024


def git(*arguments: str) -> str:
    """Run a git command in this repository and return its output."""
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"bench: git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.strip()


def compile_python(python: str, folder: Path) -> None:
    """Precompile the sources to bytecode, so that startup times do not include compilation."""
    subprocess.run([python, "-m", "compileall", "-q", "pyconsul_agent"], cwd=folder, check=True)


class Server(AgentProcess):
    """A running agent, usually a server."""

    def __init__(
        self, make: Make, name: str, address: str, folder: Path, flags: Sequence[str], fixed_flags: Sequence[str]
    ) -> None:
        """Set up the agent. `fixed_flags` contains the arguments that are not specific to this agent."""
        self.make, self.name, self.flags = make, name, tuple(flags)
        super().__init__(
            words_of(make.command, name, address, folder / name, *fixed_flags, *flags),
            address, folder / f"{name}.log", folder=make.folder, environ={"PYTHONPATH": str(make.folder)},
        )  # fmt: skip

    @property
    def url(self) -> str:
        """The base URL of the agent's HTTP API."""
        return f"http://{self.address}:{HTTP_PORT}"

    def request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send a request and return the status and body. Raises OSError if there is no response."""
        reply = self.call(method, path, body, timeout_s=10)
        return reply.status, reply.body

    def put(self, path: str, body: bytes) -> None:
        """Send a PUT. Raises RuntimeError if it fails."""
        status, answer = self.request("PUT", path, body)
        if status != 200:
            raise RuntimeError(f"{self.name} refused {path}: {status} {answer[:300]!r}")

    def transact(self, operations: Sequence[object]) -> None:
        """Apply operations in as few transactions as possible."""
        for begin in range(0, len(operations), PER_TXN):
            self.put("/v1/txn", json.dumps(operations[begin : begin + PER_TXN]).encode())

    def tried(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send a request and return the status and body, or (0, b"") if there is no response."""
        try:
            return self.request(method, path, body)
        except OSError:
            return 0, b""


class Fleet:
    """Starts the agents of all implementations, and stops them when closed."""

    def __init__(self, net: str, folder: Path, multiplier: int = 1) -> None:
        """Create an empty fleet whose servers use `multiplier` as their `raft_multiplier`."""
        self._net, self._folder, self._multiplier = net, folder, multiplier
        self._hosts = itertools.count(FIRST_ADDRESS)
        self._servers: list[Server] = []

    def cluster(self, make: Make, count: int = 1, extra: Sequence[str] = ()) -> list[Server]:
        """Start a cluster of `count` servers with on-disk data directories. Return them with the leader first."""
        servers: list[Server] = []
        for number in range(count):
            expect = ["-bootstrap"] if count == 1 else [f"-bootstrap-expect={count}"]
            join = [f"-retry-join={servers[0].address}", "-retry-interval=1s"] if number else []
            servers.append(self.start(make, [*expect, *join, *extra]))
        for server in servers:
            until(lambda at=server: leader_of(at) != "", START_TIMEOUT_S, f"{make.label} has no leader")
        if count > 1:  # a newly elected leader is still busy with its followers
            until(
                lambda: peers_of(servers[0]) == count,
                START_TIMEOUT_S,
                f"{make.label}: some servers did not become Raft peers",
            )
        leader = leader_of(servers[0]).partition(":")[0]
        return sorted(servers, key=lambda server: server.address != leader)

    def start(self, make: Make, flags: Sequence[str]) -> Server:
        """Start a server on its own address, without waiting for it to be ready."""
        address = self._address()
        return self._launch(make, f"{make.label}-{address.rpartition('.')[2]}", address, flags)

    def again(self, server: Server, *, new_address: bool = False) -> Server:
        """Restart a stopped server with the same flags and data. If `new_address` is true, give it a new address."""
        return self._launch(server.make, server.name, self._address() if new_address else server.address, server.flags)

    def _address(self) -> str:
        return f"{self._net}.{next(self._hosts)}"

    def client(self, make: Make, servers: Sequence[Server], extra: Sequence[str] = ()) -> Server:
        """Start a client agent for these servers, and wait until it knows the leader."""
        joins = [f"-retry-join={server.address}" for server in servers]
        address = self._address()
        name = f"{make.label}-{address.rpartition('.')[2]}"
        agent = self._launch(make, name, address, [*joins, "-retry-interval=1s", *extra], server=False)
        until(lambda: leader_of(agent) != "", START_TIMEOUT_S, f"{make.label}: the client agent sees no leader")
        return agent

    def _launch(self, make: Make, name: str, address: str, flags: Sequence[str], *, server: bool = True) -> Server:
        fixed_flags = ["-disable-host-node-id", f"-hcl=performance{{raft_multiplier={self._multiplier}}}"]
        fixed_flags.append("-hcl=disable_update_check=true")
        agent = Server(make, name, address, self._folder, flags, [*(["-server"] if server else []), *fixed_flags])
        self._servers.append(agent.start())
        return agent

    def stop(self, server: Server) -> None:
        """Stop one agent immediately."""
        server.kill()

    def close(self) -> None:
        """Stop all agents."""
        for server in self._servers:
            self.stop(server)


@contextlib.contextmanager
def fleet(options: argparse.Namespace, *, multiplier: int = 1) -> Iterator[Fleet]:
    """Yield a Fleet. On failure, print the end of each agent's log."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch:
        agents = Fleet(options.net, Path(scratch), multiplier)
        try:
            yield agents
        except BaseException:
            for log in sorted(Path(scratch).glob("*.log")):
                print(f"--- {log.name}\n{log.read_text(errors='replace')[-2000:]}", file=sys.stderr)
            raise
        finally:
            agents.close()


def leader_of(server: Server) -> str:
    """Return the leader's `ip:port`, or "" if there is no leader."""
    if not server.runs:
        raise RuntimeError(f"{server.log_path.name} has ended")
    status, body = server.tried("GET", "/v1/status/leader")
    return body.decode().strip().strip('"') if status == 200 else ""


def peers_of(server: Server) -> int:
    """Return the number of Raft peers that a server reports."""
    status, body = server.request("GET", "/v1/status/peers")
    return body.count(b":") if status == 200 else 0


def until(look: Callable[[], bool], timeout_s: float, what: str) -> None:
    """Poll `look` until it returns true. Raises TimeoutError with the message `what`."""
    wait_for(look, what, timeout_s=timeout_s, every_s=0.05, error=TimeoutError, tolerate=())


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
    """The result of one measurement, with times in seconds.

    `cpu_s` is the CPU time of the measured servers. `others` is the share of the machine's CPUs used by processes other
    than the servers and the load generator.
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
    """`cpu_s` broken down by agent, in the order of the agents."""
    way: str = ""
    """The agents that the requests passed through, if this was checked."""
    astray: bool = False
    """Whether the requests took a different route than the case requires."""

    @property
    def rate(self) -> float:
        """Requests per second."""
        return self.requests / self.duration_s

    @property
    def cpu_us(self) -> float:
        """CPU time per request, in microseconds."""
        return self.cpu_s / max(self.requests, 1) * 1e6


def wrk(
    servers: Sequence[Server], path: str, seconds: float, *, connections: int = 32, script: str = "", base: str = ""
) -> Load:
    """Run `wrk -t1` against the first of `servers`, and measure the CPU time of all of them.

    `script` is extra Lua code. `base` overrides the URL of the server's HTTP API.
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
    """Interrupt wrk after `seconds` of load and return its output. Its own `-d` accepts only whole seconds."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL) as process:
        while process.poll() is None and len(os.listdir(f"/proc/{process.pid}/task")) < 2:
            time.sleep(0.002)  # the load begins when wrk starts its second thread
        time.sleep(max(0.05, seconds - 0.05))  # that thread checks for the stop signal every 0.1 s
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, output)
    return output


class Meter:
    """Measures CPU time since its creation. The load generator must be a child process that exits in that period."""

    def __init__(self, servers: Sequence[AgentProcess]) -> None:
        self._servers = servers
        self._baseline, self._busy = self._used(), Busy()

    def _used(self) -> list[float]:
        times = os.times()
        return [times.children_user + times.children_system, *(server.cpu_s() for server in self._servers)]

    def read(self) -> tuple[float, float, float, tuple[float, ...]]:
        """Return `cpu_s`, `others`, `generator_s` and `cpu_by_process_s` of a Load."""
        generator, *servers = (now - before for now, before in zip(self._used(), self._baseline, strict=True))
        return sum(servers), self._busy.others(sum(servers) + generator), generator, tuple(servers)


class Busy:
    """Measures the machine's CPU utilization since this object was created."""

    def __init__(self) -> None:
        self._used, self._total = _processors()

    def others(self, own_s: float) -> float:
        """Return the share of CPU capacity (0 to 1) used by other processes, given our own CPU time `own_s`."""
        busy_s, total = _processors()
        if total <= self._total:
            return 0.0
        return max(0.0, (busy_s - self._used - own_s) / (total - self._total))


def _processors() -> tuple[float, float]:
    """Return the busy and total CPU seconds since boot."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return (sum(ticks) - ticks[3] - ticks[4]) / TICKS, sum(ticks) / TICKS


def spread(values: Sequence[float]) -> str:
    """Format values as `median (min-max)`."""
    if not values:
        return "-"
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def allow_connections(count: int) -> None:
    """Raise the open file limit so that this process and its agents can open `count` connections, or exit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    required_files = count + 2000
    if hard_limit != resource.RLIM_INFINITY and hard_limit < required_files:
        sys.exit(f"bench: needs {required_files} open files, the limit is {hard_limit}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (required_files, hard_limit))


def need(*names: str) -> None:
    """Exit with a one-line error unless these programs are installed. Each has a Debian package of its name."""
    if missing := [name for name in names if shutil.which(name) is None]:
        sys.exit(f"bench: this benchmark needs {' and '.join(missing)}: run `apt install {' '.join(missing)}`")

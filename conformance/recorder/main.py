"""The command line of `scripts/record`."""

from __future__ import annotations

import argparse
import fnmatch
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from conformance.recorder import acl_scenarios, cli_scenarios, dns_scenarios, http_scenarios
from conformance.recorder.recording import CannotRecord, Recording
from conformance.recordings import GOLDEN, RECORDED_VERSION
from scripts.lib.host.network import go_offline

KINDS = {"http": http_scenarios, "dns": dns_scenarios, "cli": cli_scenarios, "acl": acl_scenarios}
VERSION_TIMEOUT_S = 60
ELF_MAGIC = b"\x7fELF"
UNCHANGED, DIFFERENT, WRITTEN, NOT_RECORDED = "unchanged", "different", "written", "not recorded"
MANUAL = "docs/internals/testing.md#recordings"


class UsageError(Exception):
    """The command cannot start. The message says why, and what to do."""


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="scripts/record",
        description="Record scenarios from a Consul binary, in a network namespace that has only loopback.",
        epilog=f"See {MANUAL}.",
    )
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("scenarios", nargs="*", default=[], metavar="SCENARIO", help="a name or pattern (default: all)")
    parser.add_argument("--consul", required=True, metavar="PATH", help=f"the binary of Consul {RECORDED_VERSION}")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a recording would change")
    parser.add_argument(
        "--golden", type=Path, default=GOLDEN, metavar="DIR", help="use this directory instead of conformance/golden"
    )
    return parser.parse_intermixed_args(arguments)


def isolate() -> None:
    """Cut this process and its children off from the network, and from the user's Consul settings. Raises Refused."""
    if not go_offline():
        raise UsageError(
            "cannot create a network namespace. On Linux, run this command as root, "
            "or put `unshare --user --map-root-user` before it."
        )
    for name in [name for name in os.environ if name.startswith("CONSUL_")]:
        del os.environ[name]
    os.environ["CHECKPOINT_DISABLE"] = "1"


def find_consul(path: str) -> tuple[str, str]:
    """Return the absolute path and the version of a Consul binary. Raises Refused."""
    if not (binary := shutil.which(path)):
        raise UsageError(f"{path} is not an executable file. Give the path of a Consul binary.")
    # pyconsul prints the same version text as Consul, and a recording of pyconsul would prove nothing.
    with open(binary, "rb") as file:
        if file.read(len(ELF_MAGIC)) != ELF_MAGIC:
            raise UsageError(
                f"{path} is not a Linux binary. Give the path of Consul itself, not of pyconsul or a script."
            )
    try:
        done = subprocess.run(
            [binary, "version"], stdin=subprocess.DEVNULL, capture_output=True, timeout=VERSION_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"cannot run `{path} version`: {error}") from error
    output = done.stdout.decode(errors="replace")
    if not (version := re.match(r"Consul v(\S+)", output)):
        raise UsageError(f"`{path} version` does not print a Consul version. Give the path of a Consul binary.")
    return os.path.abspath(binary), version[1]


def select(options: argparse.Namespace, version: str) -> tuple[Path, list[str]]:
    """Return the directory with the recordings, and the names of the requested scenarios. Raises UsageError."""
    kind = options.kind
    if version != RECORDED_VERSION:
        raise UsageError(
            f"{options.consul} is Consul {version}, but the recordings need Consul {RECORDED_VERSION}. See {MANUAL}."
        )
    directory = options.golden / kind
    if not (available := KINDS[kind].names(directory)):
        raise UsageError(f"{options.golden} has no {kind} scenarios.")
    selected_names: list[str] = []
    for pattern in options.scenarios or ["*"]:
        if not (matches := fnmatch.filter(available, pattern)):
            raise UsageError(f"no {kind} scenario matches {pattern}. The scenarios are: {', '.join(available)}.")
        selected_names += [name for name in matches if name not in selected_names]
    return directory, selected_names


def record(kind: str, directory: Path, names: list[str], consul: str) -> Iterator[Recording | CannotRecord]:
    """Yield the new recording of each scenario, or the reason why there is none."""
    if kind == "cli":
        outcomes = cli_scenarios.record_all(directory, names, consul)
        yield from (outcomes[name] for name in names)
        return
    for name in names:
        try:
            yield KINDS[kind].record(directory, name, consul)
        except CannotRecord as error:
            yield error


def store(recording: Recording, *, check: bool) -> str:
    """Write a recording if it differs from the stored one, unless this is a check. Return the outcome."""
    if not recording.differences:
        return UNCHANGED
    if check:
        return DIFFERENT
    recording.path.parent.mkdir(parents=True, exist_ok=True)
    temporary = recording.path.with_suffix(".tmp")
    temporary.write_text(recording.text, encoding="utf-8")
    temporary.replace(recording.path)
    return WRITTEN


def main(arguments: Sequence[str]) -> int:
    """Record or check scenarios. Return 1 if one cannot be recorded or fails the check, and 2 for a refusal."""
    options = parse(arguments)
    try:
        isolate()
        consul, version = find_consul(options.consul)
        directory, names = select(options, version)
    except UsageError as error:
        print(f"scripts/record: {error}", file=sys.stderr)
        return 2
    # Both signals raise KeyboardInterrupt, so that the agents are stopped. A shell ignores SIGINT in a background job,
    # and without a handler here, so would the recorded commands that are stopped with that signal.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    outcomes: Counter[str] = Counter()
    recordings = record(options.kind, directory, names, consul)
    for name in names:
        try:
            recording = next(recordings)
        except KeyboardInterrupt:
            print(f"scripts/record: interrupted; {options.kind} {name} was not recorded.", file=sys.stderr)
            return 1
        if isinstance(recording, CannotRecord):
            outcome, details = NOT_RECORDED, [str(recording)]
        else:
            outcome = store(recording, check=options.check)
            details = [*recording.differences, *(f"skipped {part}" for part in recording.skipped)]
        outcomes[outcome] += 1
        print(f"{options.kind} {name}: {outcome}", flush=True)
        for detail in details:
            print(textwrap.indent(detail, "    "), flush=True)
    print(f"Consul {version}: " + ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items()))
    return 1 if outcomes[DIFFERENT] or outcomes[NOT_RECORDED] else 0

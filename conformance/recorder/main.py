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
from collections.abc import Sequence
from pathlib import Path

from conformance.http.replay import GOLDEN, LATER_VERSION
from conformance.recorder import cli_scenarios, dns_scenarios, http_scenarios
from conformance.recorder.recording import CannotRecord, Recording
from pyconsul_agent.version import CONSUL_VERSION
from tests.support.network import go_offline

KINDS = {"http": http_scenarios, "dns": dns_scenarios, "cli": cli_scenarios}
VERSION_DIRECTORIES = {CONSUL_VERSION: ".", LATER_VERSION: "1.16"}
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
    parser.add_argument(
        "--consul", required=True, metavar="PATH", help="the binary; its version selects the recordings"
    )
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
    """Return the directory with a version's recordings, and the names of the requested scenarios. Raises Refused."""
    kind = options.kind
    directories = {release: options.golden / name / kind for release, name in VERSION_DIRECTORIES.items()}
    available = {
        release: found_names for release, path in directories.items() if (found_names := KINDS[kind].names(path))
    }
    if not available:
        raise UsageError(f"{options.golden} has no {kind} scenarios.")
    wrong_version = f"{options.consul} is Consul {version}, but"
    if version not in available:
        raise UsageError(f"{wrong_version} the {kind} recordings need Consul {' or '.join(available)}. See {MANUAL}.")

    selected_names: list[str] = []
    for pattern in options.scenarios or ["*"]:
        matches = {
            release: found_names
            for release, names in available.items()
            if (found_names := fnmatch.filter(names, pattern))
        }
        if not matches:
            raise UsageError(
                f"no {kind} scenario matches {pattern}. The scenarios are: {', '.join(available[version])}."
            )
        if version not in matches:
            raise UsageError(f"{wrong_version} {kind} {pattern} needs Consul {' or '.join(matches)}. See {MANUAL}.")
        selected_names += [name for name in matches[version] if name not in selected_names]
    return directories[version], selected_names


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
    for name in names:
        try:
            recording = KINDS[options.kind].record(directory, name, consul)
        except KeyboardInterrupt:
            print(f"scripts/record: interrupted; {options.kind} {name} was not recorded.", file=sys.stderr)
            return 1
        except CannotRecord as error:
            outcome, details = NOT_RECORDED, [str(error)]
        else:
            outcome = store(recording, check=options.check)
            details = [*recording.differences, *(f"skipped {part}" for part in recording.skipped)]
        outcomes[outcome] += 1
        print(f"{options.kind} {name}: {outcome}", flush=True)
        for detail in details:
            print(textwrap.indent(detail, "    "), flush=True)
    print(f"Consul {version}: " + ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items()))
    return 1 if outcomes[DIFFERENT] or outcomes[NOT_RECORDED] else 0

"""The command line: enters new namespaces, runs the test and prints the result."""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from pathlib import Path

from scripts.lib.torture import inside
from scripts.lib.torture.faults import DECK, LASTS_S
from scripts.lib.torture.plant import PLANTS

DOC = "Run three servers in network namespaces under load, inject seeded faults and check the history."


def parsed(arguments: list[str]) -> argparse.Namespace:
    """Parse the command-line options."""
    parser = argparse.ArgumentParser(prog="scripts/torture", description=DOC)
    parser.add_argument("--seconds", type=float, default=120.0, help="how long to inject faults")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rate", type=float, default=45.0, help="approximate operations per second")
    parser.add_argument("--consul", default="", metavar="PATH", help="run this Consul binary as one of the servers")
    parser.add_argument("--tls", action="store_true", help="use mutual TLS between the servers")
    parser.add_argument(
        "--kinds",
        default=",".join(DECK),
        help=f"kinds of fault to inject, each about {LASTS_S[0]} to {LASTS_S[1]} s long",
    )
    parser.add_argument(
        "--slow-disks",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="instead of faults, delay every sync of every server; any election is a failure",
    )
    parser.add_argument(
        "--plant", choices=sorted(PLANTS), default="", help="plant an error in the history to test the checkers"
    )
    parser.add_argument("--folder", default="", help="keep history.jsonl and the server logs in this directory")
    options = parser.parse_args(arguments)
    if unknown := set(options.kinds.split(",")) - set(DECK):
        parser.error(f"no such fault: {', '.join(sorted(unknown))}")
    if options.slow_disks and options.consul:
        parser.error("--slow-disks cannot delay the syncs of a real Consul")
    return options


def main(words: list[str]) -> int:
    """Run the torture test and return the exit code."""
    options = parsed(words[1:])
    if not inside.is_inside():
        if reason := inside.why_not():
            raise SystemExit(f"torture: {reason}")
        inside.enter(words)
    from scripts.lib.torture.run import Torture

    if options.folder:
        folder = Path(options.folder).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        return asyncio.run(Torture(options, folder).run())
    with tempfile.TemporaryDirectory(prefix="torture-", ignore_cleanup_errors=True) as name:
        return asyncio.run(Torture(options, Path(name)).run())

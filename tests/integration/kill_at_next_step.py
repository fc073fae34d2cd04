"""Runs a pyconsul command, and kills it just before the first step that no earlier run was killed at.

A step is a change to a file, a signal, or a program that changes something. The first argument is the file that lists
the earlier steps. The tests under systemd run this file on their machines, until the command is no longer killed.
"""

import os
import re
import signal
import sys
from collections import Counter
from pathlib import Path

from pyconsul_agent.__main__ import main

FILE_EVENTS = {"os.rename": 1, "os.link": 1, "os.remove": 0}
"""The position of the affected path among each event's arguments."""
QUERIES = {"show", "--list", "--show", "--search", "--build", "--sync", "--quiet", "version", "validate"}


def describe(event, arguments):
    """Return the name of a step, which is the same in each run, or None if the event is no step."""
    if event == "os.kill":
        return f"signal {arguments[1]}"
    if event == "subprocess.Popen" and QUERIES.isdisjoint(arguments[1]):
        return " ".join(word for word in map(str, arguments[1]) if "/tmp/" not in word)
    if event in FILE_EVENTS:
        path = os.fsdecode(arguments[FILE_EVENTS[event]])
        if os.path.lexists(arguments[0]) and path.startswith("/") and not re.search("^/tmp/|__pycache__", path):
            return f"{event} {re.sub(r'\d+-\d+-\d+', 'SNAPSHOT', path)}"
    return None


def watch(steps_file):
    earlier_steps = steps_file.read_text().splitlines() if steps_file.exists() else []
    descriptor = os.open(steps_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT)  # some steps run as the agent's user
    counts = Counter()

    def hook(event, arguments):
        if (name := describe(event, arguments)) is None:
            return
        counts[name] += 1
        if (step := f"{name} ({counts[name]})") not in earlier_steps:
            os.write(descriptor, f"{step}\n".encode())
            signal.raise_signal(signal.SIGKILL)

    sys.addaudithook(hook)


if __name__ == "__main__":
    watch(Path(sys.argv.pop(1)))
    sys.exit(main())

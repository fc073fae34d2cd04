"""Chooses the directory from which an agent resolves relative paths.

The official image uses the container's working directory. Setups for this image may rely on the data directory instead.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence

from pyconsul_agent.cli.container.arguments import flag_values, flags_with_values
from pyconsul_agent.cli.container.host import Host
from pyconsul_agent.primitives import patterns

_PATH_KEY = patterns.pattern(r"\w+_(?:file|dir|path)|restore")
_KEY_AND_STRING = patterns.pattern(r'(?:\b(\w+)"?\s*[:=]\s*|[\[,]\s*)"([^"\n]*)"(?!\s*:)')
"""A string value in JSON or HCL, with its key unless it is in a list."""


def choose_working_dir(command: Sequence[str], data_dir: str, host: Host, uid: int, groups: Collection[int]) -> str:
    """Return the directory that has the files which the agent names by relative paths.

    Without such files, return the container's working directory if it was set and the agent can create files there.
    """
    for directory in (data_dir, host.working_dir):
        for path in _named_paths(command, directory, host):
            is_relative = not os.path.isabs(path) and os.path.normpath(path) != "."
            if is_relative and host.exists(os.path.join(directory, path)):
                return directory
    if host.working_dir == "/" or host.is_read_only(host.working_dir):
        return data_dir
    if host.denies(host.working_dir, os.W_OK | os.X_OK, uid, groups):
        return data_dir
    return host.working_dir


def named_config_texts(arguments: Sequence[str], working_dir: str, host: Host) -> Iterator[str]:
    """Yield the contents of the files selected by -config-dir and -config-file. Both accept a file or a directory."""
    for value in (*flag_values(arguments, "config-dir"), *flag_values(arguments, "config-file")):
        path = os.path.join(working_dir, value)
        yield from host.config_texts(path).values()
        directory, name = os.path.split(path)
        yield host.config_texts(directory).get(name, "")


def _named_paths(command: Sequence[str], directory: str, host: Host) -> Iterator[str]:
    """Yield the paths whose existence would show that the flags and the configuration are meant for a directory."""
    settings = [(flag.replace("-", "_"), value) for flag, value in flags_with_values(command)]
    texts = [host.environ.get("CONSUL_LOCAL_CONFIG", ""), *flag_values(command, "hcl")]
    texts += named_config_texts(command, directory, host)
    for text in texts:
        settings += _KEY_AND_STRING.findall(text)

    for key, value in settings:
        if key == "data_dir":
            yield os.path.join(value, "node-id")
        elif key in ("log_file", "pid_file"):  # the agent creates these
            yield os.path.dirname(value)
        elif key == "config_dir" and os.path.normpath(value) == ".":
            # The agent's own JSON files in the data directory must not outweigh the user's.
            yield from host.config_texts(host.working_dir) or host.config_texts(directory)
        elif _PATH_KEY.fullmatch(key):
            yield value
        else:  # a check or a watch may run a script
            yield from (word for word in value.split() if "/" in word or word.endswith((".sh", ".py")))

"""`config explain`: describe configuration keys, without an agent."""

from __future__ import annotations

import functools
import textwrap
import tomllib
from collections.abc import Sequence
from fnmatch import fnmatchcase
from importlib.resources import files

from pyconsul_agent.cli.command import FORMAT_FLAG, Command, Context
from pyconsul_agent.config import build
from pyconsul_agent.config.definitions import SINGULAR_KEYS
from pyconsul_agent.config.keys import Key, all_keys, similar_keys
from pyconsul_agent.wire.go.gotypes import quote

KEY_ALIASES = {
    **build.MOVED_KEYS,
    **SINGULAR_KEYS,
    **{f"acl.tokens.{old}": f"acl.tokens.{new}" for old, new in build.RENAMED_KEYS.items()},
    "recursor": "recursors",
    "acl_datacenter": "primary_datacenter",
}
LINE_WIDTH = 100


@functools.cache
def descriptions() -> dict[str, tuple[str, str]]:
    """Return the (topic, description) of each key name or pattern."""
    topics = tomllib.loads((files("pyconsul_agent.config") / "descriptions.toml").read_text(encoding="utf-8"))
    return {name: (topic, text) for topic, texts in topics.items() for name, text in texts.items()}


def find_description(name: str) -> str:
    """Return the `descriptions` entry for a key: an exact match, or else a pattern.

    Raises KeyError if there is none.
    """
    for entry in (name, *descriptions()):
        if entry in descriptions() and fnmatchcase(name, entry):
            return entry
    raise KeyError(f"{name} has no description in config/descriptions.toml")


def _explain_key(key: Key) -> str:
    default = f"default {key.default}" if key.default else "not set by default"
    change = "changes apply on reload" if key.reloads else "changes require a restart"
    text = textwrap.fill(
        descriptions()[find_description(key.name)][1], LINE_WIDTH, initial_indent="  ", subsequent_indent="  "
    )
    return f"{key.name} ({key.type}; {default}; {change})\n{text}"


def _as_document(key: Key) -> dict[str, object]:
    description = descriptions()[find_description(key.name)][1]
    return {
        "Key": key.name,
        "Type": key.type,
        "Default": key.default,
        "Reloads": key.reloads,
        "Description": description,
    }


def _explain_unused_key(name: str) -> str:
    """Explain how this agent treats a Consul key that it does not use. Return "" for any other name."""
    if name in build.REJECTED_KEYS:
        return f"{name} prevents the agent from starting if it is set: {build.REJECTED_KEYS[name]}."
    unused_keys = build.ENTERPRISE_KEYS | build.REMOVED_KEYS | build.NO_EFFECT_KEYS | build.SILENTLY_IGNORED_KEYS
    if name.startswith(build.CIRCONUS_PREFIX) or any(f"{name}.".startswith(f"{key}.") for key in unused_keys):
        return f"{name} is accepted but has no effect in this agent."
    return ""


def run(context: Context, arguments: Sequence[str]) -> int:
    """Describe one key, or all keys of a block."""
    if len(arguments) != 1:
        return context.print_error("Must specify one key, such as retry_join, or one block, such as dns_config")
    requested_name = arguments[0].lower()
    name = KEY_ALIASES.get(requested_name, requested_name)
    as_json = context.wants_json()
    if matching_keys := [key for key in all_keys() if f"{key.name}.".startswith(f"{name}.")]:
        if as_json:
            context.print_json([_as_document(key) for key in matching_keys])
            return 0
        note = [f"{requested_name} is an alias for {name}."] if name != requested_name else []
        context.print_line("\n\n".join([*note, *map(_explain_key, matching_keys)]))
        return 0
    if explanation := _explain_unused_key(name):
        if as_json:
            context.print_json([{"Key": name, "Description": explanation}])
        else:
            context.print_line(explanation)
        return 0
    suggestions = similar_keys(name)
    hint = f" Did you mean {' or '.join(suggestions)}?" if suggestions else ""
    return context.print_error(f"There is no configuration key {quote(arguments[0])}.{hint}")


EXPLAIN = Command(
    "consul config explain [options] KEY",
    "Describes an agent configuration key, or every key in a block. Does not need a running agent.",
    run,
    (FORMAT_FLAG,),
)

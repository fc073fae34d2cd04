"""Uses the cluster's history to find evidence of deletions, and the commands that undo a run of `apply`.

The history is optional: Consul has none, and it may be disabled. A failed request therefore means "not known".
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from pyconsul_agent.api.caller import BlockingCaller
from pyconsul_agent.api.client import BlockingClient
from pyconsul_agent.api.endpoints.changes import ChangeOptions
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.settings.paths import parents
from pyconsul_agent.cli.settings.scope import Scope
from pyconsul_agent.cli.settings.steps import CREATE, ENTRY, KEY, Change
from pyconsul_agent.errors import ConsulError

ROLLBACKS_MAX = 20
"""The maximum number of `kv rollback` commands to offer. Each one is verified with a dry run."""

CommandArgs = tuple[str, ...]


def was_deleted(api: API, setting: ChangeOptions) -> bool:
    """Return whether the history shows that a setting was deleted."""
    try:
        return bool(_client(api).changes(limit=1, newest=True, **(setting | {"op": "delete"})).changes)
    except ConsulError:
        return False


def current_index(api: API) -> int | None:
    """Return the index up to which the history has recorded changes, or None if there is no history."""
    try:
        return _client(api).changes(limit=1, newest=True, kind="restore").index or None
    except ConsulError:
        return None


def undo_commands(
    api: API, scope: Scope, changes: Sequence[Change], index: int
) -> tuple[list[CommandArgs], list[Change]]:
    """Return the commands that undo the changes that were applied after `index`, and the changes that they miss."""
    commands: list[CommandArgs] = []
    covered_changes: set[Change] = set()
    keys = {change.name: change for change in changes if change.kind == KEY}
    prefix_groups = list(_group_by_prefix(scope, sorted(keys), 0))
    if len(prefix_groups) <= ROLLBACKS_MAX:
        for prefix, names in prefix_groups:
            if command := _find_exact_rollback_command(api, prefix, names, index):
                commands.append(command)
                covered_changes.update(keys[name] for name in names)
    # Each intermediate state was valid on the way here, so it is valid on the way back.
    for change in reversed(changes):
        if change.kind == ENTRY:
            kind, _, name = change.name.partition("/")
            flags = (f"-kind={kind}", f"-name={name}")
            if change.action == CREATE:
                commands.append(("config", "delete", *flags))
            else:
                commands.append(("config", "rollback", *flags, str(change.replaced_index)))
            covered_changes.add(change)
    return commands, [change for change in changes if change not in covered_changes]


def _group_by_prefix(scope: Scope, keys: list[str], depth: int) -> Iterator[tuple[str, list[str]]]:
    """Group sorted keys under the narrowest prefixes that contain nothing outside the scope."""
    for _, group in groupby(keys, key=lambda key: key.split("/")[: depth + 1]):
        names = list(group)
        shared_prefixes = (f"{parent}/" for parent in parents(names[0]) if names[-1].startswith(f"{parent}/"))
        prefix = max(shared_prefixes, key=len, default="")
        if len(names) == 1:
            yield names[0], names
        elif prefix.count("/") > depth and scope.owns_key(prefix) and not scope.has_exclusion_under(prefix):
            yield prefix, names
        else:
            yield from _group_by_prefix(scope, names, depth + 1)


def _find_exact_rollback_command(api: API, prefix: str, keys: list[str], index: int) -> CommandArgs | None:
    """Return the command that rolls back exactly these keys, or None if it would do less or more."""
    try:
        plan = _client(api).kv.rollback_tree(prefix, index, dry_run=True)
    except ConsulError:
        return None
    if not plan or {step.key for step in plan.steps} != set(keys):
        return None
    # With -modify-index, the command refuses to run once another client has written under the prefix.
    separator = ("--",) if prefix.startswith("-") else ()
    return "kv", "rollback", "-recurse", f"-modify-index={plan.index}", *separator, prefix, str(index)


def _client(api: API) -> BlockingClient:
    return BlockingClient(BlockingCaller(api))

"""`apply`: updates a cluster's keys, config entries, policies and roles to match the files in a directory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from pyconsul_agent.cli.command import CONNECTION, FORMAT, SERVER_FLAGS, Command, Context
from pyconsul_agent.cli.diffs import difference, printable
from pyconsul_agent.cli.failures import Failure, at_most, opening
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.settings import access, entries, keys
from pyconsul_agent.cli.settings.directory import INCOMPLETE, SECTIONS, Directory, read_directory
from pyconsul_agent.cli.settings.steps import CREATE, DELETE, UPDATE, Change, Conflict, Plan, Step
from pyconsul_agent.cli.terminal import Progress

ERRORS_SHOWN = 50
NO_TOKEN = "No token was given. Pass -token-file, or set CONSUL_HTTP_TOKEN_FILE."  # noqa: S105  (a message)
DIFFERS = 2
"""The exit code of a dry run that found a difference."""
_DONE = {CREATE: "Created", UPDATE: "Updated", DELETE: "Deleted"}


def run_apply(context: Context, arguments: Sequence[str]) -> int:
    """Validate a directory, then show or perform its changes."""
    if not arguments or not arguments[0]:
        return context.complain("Error! Missing DIR argument")
    at_most(arguments, 1, "Error! ")
    context.wants_json()  # an unknown format must fail before anything is written
    with opening("Error! Cannot "):
        directory = read_directory(Path(arguments[0]))
    plan = _plan(context, directory)
    context.err.writelines(f"{printable(note)}\n" for note in plan.notes)
    if plan.errors or (plan.denials and not context.on("dry-run")):
        errors = plan.errors + plan.denials
        lacks_token = any("the token " in error for error in errors) and not context.api().connection.token
        return refuse(context, [NO_TOKEN, *errors] if lacks_token else errors)
    context.err.writelines(f"Warning: {printable(denial)}\n" for denial in plan.denials[:ERRORS_SHOWN])
    changes = [change for step in plan.steps for change in step.changes]
    if not context.on("dry-run"):
        return _perform(context, plan, changes)
    if context.wants_json():
        context.say_json(_summary(changes, plan, applied=0))
    else:
        _show_diff(context, changes, plan)
    return DIFFERS if changes else 0


def refuse(context: Context, errors: Sequence[str]) -> int:
    """Print errors that were found before the first write, and return the exit code."""
    for error in errors[:ERRORS_SHOWN]:
        context.complain(printable(error))
    if len(errors) > ERRORS_SHOWN:
        context.complain(f"... and {len(errors) - ERRORS_SHOWN} more errors")
    return context.complain("Error! Nothing was written.")


@contextmanager
def reading_cluster(api: API) -> Iterator[None]:
    """Convert an error while reading the cluster's settings, before any write, into a Failure."""
    try:
        yield
    except APIError as error:
        hint = f"\n{NO_TOKEN}" if error.status == 403 and not api.connection.token else ""
        raise Failure(
            f"Error! Nothing was written, because the cluster's settings cannot be read: {error}{hint}"
        ) from None


def _plan(context: Context, directory: Directory) -> Plan:
    """Compare the directory with the cluster. Raises Failure."""
    plan, prune = Plan(errors=list(directory.errors), notes=list(directory.notes)), context.on("prune")
    if not plan.errors and not any((directory.root / section).is_dir() for section in SECTIONS):
        raise Failure(f"Error! {directory.root} contains none of the directories {', '.join(SECTIONS)}")
    if prune and directory.is_incomplete:
        plan.errors.append(f"Cannot prune: {directory.root / INCOMPLETE} marks the directory as an incomplete export")
    entry_files = entries.read_files(directory, plan.errors)
    access_files = access.read_files(directory, plan.errors)
    if plan.errors:  # the invalid files' settings are missing, so a comparison would report spurious errors
        return plan
    api = context.api()
    with reading_cluster(api):
        access.plan_access(api, access_files, plan, prune=prune)
        entries.plan_entries(api, entry_files, plan, prune=prune)
        access_deletions, plan.deletions = plan.deletions, []
        keys.plan_keys(api, directory, plan, prune=prune)
    plan.deletions += access_deletions
    return plan


def _show_diff(context: Context, changes: Sequence[Change], plan: Plan) -> None:
    for change in changes:
        context.say(f"--- {'/dev/null' if change.action == CREATE else change}")
        context.say(f"+++ {'/dev/null' if change.action == DELETE else change}")
        if change.note:
            context.say(change.note)
        context.out.writelines(f"{line}\n" for line in difference(change.old, change.new))
    counts = Counter(change.action for change in changes)
    context.say(
        f"Dry run: {counts[CREATE]} to create, {counts[UPDATE]} to update, {counts[DELETE]} to delete, "
        f"{plan.unchanged} unchanged. Nothing was written."
    )


def _summary(changes: Sequence[Change], plan: Plan, applied: int) -> dict[str, object]:
    listed = [
        {"Action": change.action, "Kind": change.kind, "Name": change.name, "Applied": place < applied}
        for place, change in enumerate(changes)
    ]
    return {"Changes": listed, "Unchanged": plan.unchanged}


def _perform(context: Context, plan: Plan, changes: Sequence[Change]) -> int:
    applied, failure = 0, ""
    # On a terminal, the list of changes already shows the progress.
    is_listed = context.out.isatty() and not context.wants_json()
    with Progress(context.err, "Applying", len(changes), unit="changes", shown=not is_listed) as progress:
        for step in plan.steps:
            if failure := _failure_of(step):
                break
            applied += len(step.changes)
            progress.add(len(step.changes))
            if not context.wants_json():
                context.out.writelines(f"{_DONE[change.action]} {change}\n" for change in step.changes)
                context.out.flush()
    if context.wants_json():
        context.say_json(_summary(changes, plan, applied))
    elif not failure:
        counts = Counter(change.action for change in changes)
        context.say(
            f"Success! {counts[CREATE]} created, {counts[UPDATE]} updated, {counts[DELETE]} deleted, "
            f"{plan.unchanged} unchanged."
        )
    if failure:
        context.complain(f"Error! {failure}")
        return context.complain(f"{applied} of {len(changes)} changes were applied. Run apply again to finish.")
    return 0


def _failure_of(step: Step) -> str:
    """Run a step, and return an error message, or "" if it succeeded."""
    what = str(step.changes[0])
    if len(step.changes) > 1:
        what = f"the {len(step.changes)} changes from {what} to {step.changes[-1]}"
    try:
        step.perform()
    except Conflict as conflict:
        return f"Conflict: another client changed {conflict} in the meantime. Review the difference with -dry-run."
    except KeyboardInterrupt:
        return f"Interrupted. It is unknown whether this was applied: {what}"
    except APIError as error:
        is_refused = 400 <= error.status < 500
        return f"Failed to apply {what}: {error}" + ("" if is_refused else "\nThis write may have been applied anyway.")
    return ""


APPLY = Command(
    "consul apply [options] DIR",
    "Writes the settings in DIR to the cluster: kv/ with one file per key, config/ with config entries, "
    "policies/NAME.hcl and roles/NAME.json. It validates all files before it writes anything.",
    run_apply,
    (
        SERVER_FLAGS[0],
        Flag("dry-run", "bool", "Print the differences and write nothing. The exit code is 2 if there are any."),
        FORMAT,
        Flag(
            "prune",
            "bool",
            "Also delete settings that have no file. This applies only to the top-level key prefixes and the kinds of "
            "settings that DIR contains.",
        ),
    ),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)

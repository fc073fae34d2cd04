"""`apply`: updates a cluster's keys, config entries, policies and roles to match the files in a directory."""

from __future__ import annotations

import os
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, SERVER_FLAGS, Command, Context
from pyconsul_agent.cli.diffs import diff_lines, printable
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_os_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.settings import access, entries, history, keys
from pyconsul_agent.cli.settings.contents import Contents
from pyconsul_agent.cli.settings.directory import INCOMPLETE_MARKER_FILE, SECTIONS, Directory, read_directory
from pyconsul_agent.cli.settings.scope import MANIFEST, Scope
from pyconsul_agent.cli.settings.steps import CREATE, DELETE, UPDATE, Change, Conflict, Plan, Step, format_names
from pyconsul_agent.cli.terminal import Progress

ERRORS_SHOWN_MAX = 50
NO_TOKEN_ADVICE = "No token was given. Pass -token-file, or set CONSUL_HTTP_TOKEN_FILE."  # noqa: S105  (a message)
OUT_OF_SCOPE_ERROR = f"this setting is outside the scope in {MANIFEST}. Add it to the manifest, or remove the file"
OUT_OF_MEMORY = (
    "Error! There is not enough memory for these settings, so the command did not finish. "
    "Raise the memory limit, or narrow the scope with `export -prefix` or `export -exclude`."
)
UNDO_FLAGS = (
    "http-addr",
    "datacenter",
    "token-file",
    "ca-file",
    "ca-path",
    "client-cert",
    "client-key",
    "tls-server-name",
)
"""The flags that an undo command repeats. -token is left out, because it is a secret."""
EXIT_DIFFERS = 2
"""The exit code of a dry run that found a difference."""
_PAST_TENSE = {CREATE: "Created", UPDATE: "Updated", DELETE: "Deleted"}


def run_apply(context: Context, arguments: Sequence[str]) -> int:
    """Validate a directory, then show or perform its changes."""
    if not arguments or not arguments[0]:
        return context.print_error("Error! Missing DIR argument")
    check_max_arguments(arguments, 1, "Error! ")
    context.wants_json()  # an unknown format must fail before anything is written
    return run_with_memory_guard(lambda: _apply(context, Path(arguments[0])))


def run_with_memory_guard(run: Callable[[], int]) -> int:
    """Run `apply` or `export`, which hold all settings in memory. Raises Failure if there is not enough."""
    with suppress(MemoryError):  # leaving the block frees the memory that the message needs
        return run()
    raise Failure(OUT_OF_MEMORY)


def _apply(context: Context, root: Path) -> int:
    with fail_on_os_error("Error! Cannot "):
        directory = read_directory(root)
    plan, scope = _build_plan(context, directory)
    context.err.writelines(f"{printable(note)}\n" for note in plan.notes)
    if plan.errors or (plan.denials and not context.on("dry-run")):
        errors = plan.errors + plan.denials
        lacks_token = plan.lacks_permission and not context.api().connection.token
        return report_errors(context, [NO_TOKEN_ADVICE, *errors] if lacks_token else errors)
    context.err.writelines(f"Warning: {printable(denial)}\n" for denial in plan.denials[:ERRORS_SHOWN_MAX])
    changes = [change for step in plan.steps for change in step.changes]
    if not context.on("dry-run"):
        return _apply_plan(context, plan, scope, changes)
    if context.wants_json():
        context.print_json(_json_summary(changes, plan, applied=0))
    else:
        _show_diff(context, changes, plan)
    return EXIT_DIFFERS if changes else 0


def report_errors(context: Context, errors: Sequence[str]) -> int:
    """Print errors that were found before the first write, and return the exit code."""
    for error in errors[:ERRORS_SHOWN_MAX]:
        context.print_error(printable(error))
    if len(errors) > ERRORS_SHOWN_MAX:
        context.print_error(f"... and {len(errors) - ERRORS_SHOWN_MAX} more errors")
    return context.print_error("Error! Nothing was written.")


@contextmanager
def reading_cluster(api: API) -> Iterator[None]:
    """Convert an error while reading the cluster's settings, before any write, into a Failure."""
    try:
        yield
    except APIError as error:
        hint = f"\n{NO_TOKEN_ADVICE}" if error.status == 403 and not api.connection.token else ""
        raise Failure(
            f"Error! Nothing was written, because the cluster's settings cannot be read: {error}{hint}"
        ) from None


def _build_plan(context: Context, directory: Directory) -> tuple[Plan, Scope]:
    """Compare the directory with the cluster, and return the plan with its scope. Raises Failure."""
    plan = Plan(errors=list(directory.errors), notes=list(directory.notes))
    prune = context.on("prune")
    has_manifest = directory.manifest is not None
    if not (plan.errors or has_manifest or any((directory.root / section).is_dir() for section in SECTIONS)):
        raise Failure(f"Error! {directory.root} contains none of the directories {', '.join(SECTIONS)}")
    if prune and directory.is_incomplete:
        plan.errors.append(
            f"Cannot prune: {directory.root / INCOMPLETE_MARKER_FILE} marks the directory as an incomplete export"
        )
    contents = Contents.from_directory(directory, plan.errors)
    scope = directory.manifest or contents.inferred_scope()
    if has_manifest and not plan.errors:
        plan.errors += (f"{file.display_path}: {OUT_OF_SCOPE_ERROR}" for file in contents.files_out_of_scope(scope))
        plan.notes += contents.exclusion_notes(scope)
    if plan.errors:  # the invalid files' settings are missing, so a comparison would report spurious errors
        return plan, scope
    api = context.api()
    force = context.on("force")
    with reading_cluster(api):
        access.plan_access(api, contents.access, scope, plan, prune=prune, force=force, is_stated=has_manifest)
        entries.plan_entries(api, contents.entries, scope, plan, prune=prune, is_stated=has_manifest)
        access_deletions, plan.deletions = plan.deletions, []
        keys.plan_keys(api, directory, scope, plan, prune=prune)
    plan.deletions += access_deletions
    return plan, scope


def _show_diff(context: Context, changes: Sequence[Change], plan: Plan) -> None:
    for change in changes:
        context.print_line(f"--- {'/dev/null' if change.action == CREATE else change}")
        context.print_line(f"+++ {'/dev/null' if change.action == DELETE else change}")
        if change.note:
            context.print_line(change.note)
        context.out.writelines(f"{line}\n" for line in diff_lines(change.old, change.new))
    counts = Counter(change.action for change in changes)
    context.print_line(
        f"Dry run: {counts[CREATE]} to create, {counts[UPDATE]} to update, {counts[DELETE]} to delete, "
        f"{plan.unchanged} unchanged. Nothing was written."
    )


def _json_summary(changes: Sequence[Change], plan: Plan, applied: int) -> dict[str, object]:
    rows = [
        {"Action": change.action, "Kind": change.kind, "Name": change.name, "Applied": position < applied}
        for position, change in enumerate(changes)
    ]
    return {"Changes": rows, "Unchanged": plan.unchanged}


def _apply_plan(context: Context, plan: Plan, scope: Scope, changes: Sequence[Change]) -> int:
    index_before = history.current_index(context.api()) if changes else None
    applied_count = 0
    failure = None
    # On a terminal, the list of changes already shows the progress.
    prints_each_change = context.out.isatty() and not context.wants_json()
    with Progress(context.err, "Applying", len(changes), unit="changes", visible=not prints_each_change) as progress:
        for step in plan.steps:
            try:
                _run(step)
            except Failure as error:
                failure = error
                break
            applied_count += len(step.changes)
            progress.add(len(step.changes))
            if not context.wants_json():
                report(context, (f"{_PAST_TENSE[change.action]} {change}" for change in step.changes))
    if context.wants_json():
        context.print_json(_json_summary(changes, plan, applied_count))
    elif failure is None:
        counts = Counter(change.action for change in changes)
        totals = f"{counts[CREATE]} created, {counts[UPDATE]} updated, {counts[DELETE]} deleted"
        report(context, [f"Success! {totals}, {plan.unchanged} unchanged."])
    if failure is not None:
        context.print_error(f"Error! {failure}")
        return context.print_error(
            f"{applied_count} of {len(changes)} changes were applied. Run apply again to finish."
        )
    if index_before is not None:
        _show_undo(context, scope, changes, index_before)
    return 0


def report(context: Context, lines: Iterable[str]) -> None:
    """Print what was done. If the reader has gone, as with `| head`, discard the output and let the work continue."""
    try:
        context.out.writelines(f"{line}\n" for line in lines)
        context.out.flush()
    except BrokenPipeError:
        with open(os.devnull, "wb") as devnull:
            os.dup2(devnull.fileno(), context.out.fileno())


def _show_undo(context: Context, scope: Scope, changes: Sequence[Change], index: int) -> None:
    commands, missed_changes = history.undo_commands(context.api(), scope, changes, index)
    flags = [f"-{name}={context.text(name)}" for name in UNDO_FLAGS if name in context.given]
    lines = ["To undo this run:"] if commands else []
    lines += (f"  {printable(shlex.join(['pyconsul', *argv[:2], *flags, *argv[2:]]))}" for argv in commands)
    if missed_changes:
        lines.append(
            f"To undo these changes, revert the files and apply again: {format_names([*map(str, missed_changes)])}"
        )
    context.err.writelines(f"{line}\n" for line in lines)


def _run(step: Step) -> None:
    """Perform a step. Raises Failure."""
    description = str(step.changes[0])
    if len(step.changes) > 1:
        description = f"the {len(step.changes)} changes from {description} to {step.changes[-1]}"
    try:
        step.perform()
    except Conflict as conflict:
        advice = "Review the difference with -dry-run."
        raise Failure(f"Conflict: another client changed {conflict} in the meantime. {advice}") from None
    except KeyboardInterrupt:
        raise Failure(f"Interrupted. It is unknown whether this was applied: {description}") from None
    except APIError as error:
        caveat = "" if error.is_rejection else "\nThis write may have been applied anyway."
        raise Failure(f"Failed to apply {description}: {error}{caveat}") from None


APPLY = Command(
    "consul apply [options] DIR",
    "Writes the settings in DIR to the cluster: kv/ with one file per key, config/ with config entries, "
    "policies/NAME.hcl and roles/NAME.json. It validates all files before it writes anything.",
    run_apply,
    (
        SERVER_FLAGS[0],
        Flag("dry-run", "bool", "Print the differences and write nothing. The exit code is 2 if there are any."),
        Flag(
            "force", "bool", "Allow a policy without rules, and pruning or emptying a policy or role that tokens use."
        ),
        FORMAT_FLAG,
        Flag(
            "prune",
            "bool",
            "Also delete settings that have no file. This applies only to the scope in DIR's manifest or, without "
            "one, to the key directories and the kinds of settings that DIR contains.",
        ),
    ),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)

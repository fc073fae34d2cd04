"""Helpers of the ACL commands: requests, look-up by ID prefix, input and errors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pyconsul_agent.api.acl import ACL, lookup, removal, storing
from pyconsul_agent.api.calls import Call, Unchecked
from pyconsul_agent.api.rows import document
from pyconsul_agent.cli.command import CONNECTION, NAMESPACE, SERVERS, Command, Context, FlagGroup
from pyconsul_agent.cli.failures import Failure, opening
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import APIError, call
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.record import Record
from pyconsul_agent.wire.go.documents import text_of
from pyconsul_agent.wire.go.gotypes import quote

Row = dict[str, Any]
"""An object as the HTTP API has it."""

INPUT_BYTES_MAX = 16 * 1024 * 1024
UUID_CHARACTERS = 36
FORMATS = ("pretty", "json")

FORMAT = Flag("format", "string", "Output format: pretty or json.", "pretty")
OUTPUT = (FORMAT, Flag("meta", "bool", "Also show the hash and the raft indexes."))
DESCRIPTION = Flag("description", "string", "A free-form description.")
NO_MERGE = Flag("no-merge", "bool", "Replace the whole object. Fields that are not specified are cleared.")


def command(
    usage: str,
    text: str,
    work: Callable[[Context, Sequence[str]], None],
    *flags: Flag,
    shared_flags: tuple[FlagGroup, ...] = (CONNECTION, SERVERS, NAMESPACE),
) -> Command:
    """A command whose `work` raises Failure."""

    def run(context: Context, arguments: Sequence[str]) -> int:
        # compat: Consul looks at the format after the request, when a new token's secret can no longer be shown.
        if FORMAT in flags and context.text("format") not in FORMATS:
            return context.complain(f"Unknown format: {context.text('format')}")
        work(context, arguments)
        return 0

    return Command(f"consul {usage}", text, run, flags, shared_flags)


def required(context: Context, flag: str, missing: str = "") -> str:
    """A flag's text. Without one it fails with `missing`, by default with the flag's name and the usage."""
    if not context.text(flag):
        raise Failure(missing or f"Missing required '-{flag}' flag\n{context.usage}")
    return context.text(flag)


def given(context: Context, fields: Mapping[str, str]) -> Row:
    """The fields whose flags are not empty; `fields` has the flag of each."""
    return {field: context.values[flag] for field, flag in fields.items() if context.values[flag]}


def ask(context: Context, failed: str, request: Call[Any], *, absent: str = "") -> Any:
    """The JSON of the answer. `failed` goes before an error; `absent` is the whole text for a 404."""
    try:
        return context.api().json(request)
    except APIError as error:
        raise Failure(absent if absent and error.status == 404 else f"{failed}: {error}") from None


def read_of(kind: str, key: str, *, by_name: bool = False) -> Call[Any]:
    """The read of one object."""
    return lookup(kind, Unchecked(key), document, {}, by_name=by_name)


def write_of(kind: str, key: str | None, row: Row) -> Call[Any]:
    """The write of an object with all the fields of `row`; without a `key`, of a new one."""
    return storing(kind, None if key is None else Unchecked(key), document, {}).with_body(row)


def data_of(context: Context, source: str, failed: str) -> str:
    """The text itself, that of `@file`, or for `-` standard input."""
    if source.startswith("@"):
        return file_text(source[1:], f"{failed}Failed to read file: ")
    return _text(context.stdin.read(INPUT_BYTES_MAX + 1), failed) if source == "-" else source


def filled_data_of(context: Context, source: str, failed: str) -> str:
    """As `data_of`, but an empty file or pipe is refused: the step that was to fill it has failed."""
    text = data_of(context, source, failed)
    if (source == "-" or source.startswith("@")) and not text.strip():
        name = "standard input" if source == "-" else source[1:]
        raise Failure(f"{failed}{name} is empty; to use an empty value, pass '' instead")
    return text


def file_text(path: str, failed: str = "") -> str:
    """What a file holds. `failed` goes before an error."""
    with opening(failed), Path(path).open("rb") as file:
        return _text(file.read(INPUT_BYTES_MAX + 1), failed)


def _text(data: bytes, failed: str) -> str:
    if len(data) > INPUT_BYTES_MAX:
        raise Failure(f"{failed}more than {INPUT_BYTES_MAX} bytes")
    try:
        return text_of(data)
    except DecodeError as error:
        raise Failure(f"{failed}{error}") from None


class Kind(Record):
    """Objects that have an ID. `builtin` maps the names that may stand for an ID."""

    noun: str
    listing: Call[Any]
    builtin: Mapping[str, str]
    id_field: str = "ID"

    def full_id(self, context: Context, start: str, failed: str = "") -> str:
        """The only ID that begins with `start`."""
        if start in self.builtin or len(start) == UUID_CHARACTERS:
            return self.builtin.get(start, start)
        failed, noun = failed or f"Error determining {self.noun} ID", self.noun.split()[-1]
        ids = (row[self.id_field] for row in ask(context, failed, self.listing))
        found: list[str] = [each for each in ids if each.startswith(start)]
        if len(found) > 1:
            raise Failure(f"{failed}: Partial {noun} ID is not unique")
        if not found:
            raise Failure(f"{failed}: No such {noun} ID with prefix: {start}")
        return found[0]

    def chosen_id(self, context: Context, missing: str) -> str:
        """The ID of what -id or else -name means."""
        if context.text("id"):
            return self.full_id(context, context.text("id"))
        name, failed = required(context, "name", missing), f"Error determining {self.noun} ID"
        for row in ask(context, failed, self.listing):
            if row["Name"] == name:
                return str(row["ID"])
        raise Failure(f"{failed}: No such {self.noun} with name {name}")

    def id_flag(self) -> Flag:
        """Its -id."""
        return Flag("id", "string", f"{self.id_field} of the {self.noun}, or a unique prefix of it.")


TOKEN = Kind("token", call(ACL.tokens), {"anonymous": "00000000-0000-0000-0000-000000000002"}, "AccessorID")
POLICY = Kind(
    "policy",
    call(ACL.policies),
    {
        "global-management": "00000000-0000-0000-0000-000000000001",
        "builtin/global-read-only": "00000000-0000-0000-0000-000000000002",
    },
)
ROLE = Kind("role", call(ACL.roles), {})
BINDING_RULE = Kind("binding rule", call(ACL.binding_rules), {})


def delete(context: Context, noun: str, key: str) -> None:
    """Delete an object and say so."""
    ask(context, f"Error deleting {noun} {quote(key)}", call(removal, noun.replace(" ", "-"), key, {}))
    context.say(f"{noun.capitalize()} {quote(key)} deleted successfully")

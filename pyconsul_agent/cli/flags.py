"""Parses command-line flags by Go's rules, and formats usage text in Go's layout. Performs no I/O.

A flag starts with one or two dashes. Its value is given as `-x=v` or `-x v`, and may itself start with a dash. A
boolean takes a value only with `=`. Parsing stops at the first argument that is not a flag, or at `--`, which is
dropped. A single `-` is an argument. If a flag is repeated, the last value wins, unless the flag is a list.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple
lazy from difflib import get_close_matches

from pyconsul_agent.wire.go.gotypes import parse_bool, parse_duration

Kind = Literal["bool", "string", "int", "uint", "duration", "strings", "pairs"]
Value = bool | int | str | list[str] | dict[str, str]


class Flag(NamedTuple):
    """A command-line flag.

    `shown` names its value in the usage text. `hidden` flags (old spellings) are accepted but not listed. `store` is
    the name under which the value is kept, for flags that share one value and whose order matters.
    """

    name: str
    kind: Kind
    help: str
    default: Value = ""
    shown: str = ""
    hidden: bool = False
    colon_pairs: bool = False
    store: str = ""


class SetupError(Exception):
    """Raised when the HTTP client cannot be created because of an invalid token file, certificate or address."""


class UsageError(Exception):
    """The arguments are invalid. The message is Go's, and `flag` is the flag it concerns."""

    def __init__(self, text: str, flag: str) -> None:
        super().__init__(text)
        self.flag = flag


class HelpRequested(Exception):
    """`-h`, `-help` or `--help` was given."""


def parse(flags: Sequence[Flag], arguments: Sequence[str]) -> tuple[dict[str, Value], list[str]]:
    """Return the given flags by name, and the remaining arguments. Raises UsageError or HelpRequested."""
    flags_by_name = {flag.name: flag for flag in flags}
    values: dict[str, Value] = {}
    remaining_args = list(arguments)
    while remaining_args:
        argument = remaining_args[0]
        if len(argument) < 2 or not argument.startswith("-"):
            break
        remaining_args.pop(0)
        if argument == "--":
            break
        name, equals, text = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise UsageError(f"bad flag syntax: {argument}", name)
        flag = flags_by_name.get(name)
        if flag is None:
            if name in ("h", "help"):
                raise HelpRequested
            raise UsageError(f"flag provided but not defined: -{name}", name)
        if flag.kind == "bool":
            values[flag.store or name] = _parse_boolean(name, text) if equals else True
            continue
        if not equals:
            if not remaining_args:
                raise UsageError(f"flag needs an argument: -{name}", name)
            text = remaining_args.pop(0)
        store_key = flag.store or name
        values[store_key] = _parse_value(flag, text, values.get(store_key))
    return values, remaining_args


def with_defaults(flags: Sequence[Flag], given_flags: Mapping[str, Value]) -> dict[str, Value]:
    """Return `given_flags` with the defaults filled in."""
    return {
        store_key: given_flags.get(store_key, default_value(flag))
        for flag in flags
        for store_key in (flag.store or flag.name,)
    }


def default_value(flag: Flag) -> Value:
    """Return a flag's value when it is not given."""
    zero_values: dict[str, Value] = {"bool": False, "int": 0, "uint": 0, "strings": [], "pairs": {}}
    return flag.default if flag.default != "" else zero_values.get(flag.kind, "")


def _parse_boolean(name: str, text: str) -> bool:
    try:
        return parse_bool(text)
    except ValueError:
        raise UsageError(f'invalid boolean value "{text}" for -{name}: parse error', name) from None


def _parse_value(flag: Flag, text: str, previous_value: Value | None) -> Value:
    if flag.kind in ("int", "uint"):
        return _parse_number(flag, text)
    if flag.kind == "duration":
        try:
            parse_duration(text)
        except ValueError as error:
            raise UsageError(f'invalid value "{text}" for flag -{flag.name}: {error}', flag.name) from None
        return text
    if flag.kind == "strings":
        return [*(previous_value if isinstance(previous_value, list) else []), text]
    if flag.kind == "pairs":
        key, separator, value = text.partition(":" if flag.colon_pairs else "=")
        if not separator and not flag.colon_pairs:
            raise UsageError(
                f'invalid value "{text}" for flag -{flag.name}: missing "=" value in argument: "{text}"', flag.name
            )
        return {**(previous_value if isinstance(previous_value, dict) else {}), key: value}
    return text


def _parse_number(flag: Flag, text: str) -> int:
    digits = text[1:] if text[:1] in ("+", "-") and flag.kind == "int" else text
    call = "Atoi" if flag.kind == "int" else "ParseUint"
    if not (digits.isascii() and digits.isdigit()):
        raise UsageError(
            f'invalid value "{text}" for flag -{flag.name}: strconv.{call}: parsing "{text}": invalid syntax',
            flag.name,
        )
    if len(digits) > 20 or abs(int(text)) >= 1 << (63 if flag.kind == "int" else 64):
        raise UsageError(
            f'invalid value "{text}" for flag -{flag.name}: strconv.{call}: parsing "{text}": value out of range',
            flag.name,
        )
    return int(text)


# --- usage text ----------------------------------------------------------------------------------------------------

WIDTH = 72


def usage(usage_line: str, text: str, groups: Sequence[tuple[str, Sequence[Flag]]]) -> str:
    """Format help as Consul does: the usage line, the text, then each group's flags with indented descriptions.

    A group without a title has no heading.
    """
    parts = [f"Usage: {usage_line}\n" if usage_line else "Usage:\n"]
    if text:
        parts.append(f"\n{_indent(text, 2)}\n")
    for title, flags in groups:
        visible_flags = sorted((flag for flag in flags if not flag.hidden), key=lambda flag: flag.name)
        if visible_flags:
            parts += [f"\n{title}\n"] if title else []
            parts += [f"\n{_flag_text(flag)}\n" for flag in visible_flags]
    return "".join(parts)


def usage_hint(command: str, flags: Sequence[Flag], name: str) -> str:
    """Return the text that follows a flag error: that flag's help or similar flags, and how to list all flags."""
    known_flag = next((flag for flag in flags if flag.name == name), None)
    usage_text = f"\n{_flag_text(known_flag)}\n" if known_flag else f"\n  {command} [options]\n"
    suggestions = () if known_flag else get_close_matches(name, [flag.name for flag in flags if not flag.hidden])
    hint = f" Did you mean {' or '.join(f'-{candidate}' for candidate in suggestions)}?" if suggestions else ""
    explanation = f"The usage of -{name} is shown above." if known_flag else f"There is no flag -{name}.{hint}"
    return f"Usage:\n{usage_text}\n{explanation} All flags: {command} -help\n"


def _flag_text(flag: Flag) -> str:
    names = {"bool": "", "int": "=<int>", "uint": "=<uint>", "duration": "=<duration>", "pairs": "=<key=value>"}
    placeholder = f"=<{flag.shown}>" if flag.shown else names.get(flag.kind, "=<string>")
    shown_default = "true" if flag.default is True else flag.default
    default = f" The default is {shown_default}." if flag.default not in ("", False, 0) else ""
    return f"  -{flag.name}{placeholder}\n{_indent(flag.help + default, 5)}"


def _indent(text: str, indent_width: int) -> str:
    """Indent and wrap paragraphs. Lines that are already indented are not wrapped."""
    lines: list[str] = []
    for paragraph in text.split("\n"):
        if paragraph.startswith(" ") or not paragraph:
            lines.append(" " * indent_width + paragraph if paragraph else "")
            continue
        line = ""
        for word in paragraph.split():
            if line and indent_width + len(line) + 1 + len(word) > WIDTH:
                lines.append(" " * indent_width + line)
                line = word
            else:
                line = f"{line} {word}" if line else word
        lines.append(" " * indent_width + line)
    return "\n".join(lines)

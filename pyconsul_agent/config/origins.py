"""Finds the file and line where a key was set, for errors that appear only after all sources are merged.

An error refers to keys by name, by list element (`services[3]`), or in `ConfigError.keys`.
`add_locations` adds the file and line of each key that a file sets. Keys set by flags get no location, since the user
has just typed them. Files are scanned only when there is an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record, field

LOCATIONS_MAX = 4
"""The maximum number of locations added to one line of an error."""

_SINGULAR_BY_PLURAL = {"services": "service", "checks": "check"}
_KEY_PATTERN = patterns.pattern(r"(?<![\w./-])[a-z][a-z0-9_]*+(?:\.[a-z0-9_]++)*+(?![\w\[/])")
"""Matches a word that may be a key, excluding path components and flags."""
_LIST_ELEMENT_PATTERN = patterns.pattern(r"\b(services|checks|watches|config_entries\.bootstrap)\[(\d+)\]")
_TOKEN_PATTERN = patterns.pattern(
    r"""(?P<blank>\s++|\#[^\n]*+|//[^\n]*+|/\*.*?(?:\*/|\Z))
      | (?P<heredoc><<-?(?P<end>\w+)\n.*?(?:\n[ \t]*+(?P=end)(?=\n|\Z)|\Z))
      | "(?P<quoted>(?>\\.|\$\{[^}\n]{0,200}+\}|[^"\\])*+)(?:"|\\?\Z)
      | (?P<mark>[{}\[\]=:,])
      | (?P<word>[^\s{}\[\]=:,"]++)
      | (?P<odd>.)""",
    re.DOTALL | re.VERBOSE,
)


class SecretFile(Record, kw_only=True):
    """One `KEY_file` setting of a source. See `config.secret_files`."""

    key: str
    label: str
    """The key with the indexes of its lists, such as `services[1].token_file`."""
    source: str
    path: str = field(default="", repr=False)
    secret: str = field(default="", repr=False)
    problem: str = ""
    """Why the file could not be opened, if that was tolerated."""


class Origins(Record):
    """The configuration files as (name, text) pairs, in the order in which they were merged."""

    files: Sequence[tuple[str, str]] = field(default=(), repr=False)
    paths: Sequence[str] = ()
    """The -config-file and -config-dir values that these files were loaded from."""
    config_format: str = ""
    secret_files: Sequence[SecretFile] = ()

    def add_locations(self, text: str, keys: Sequence[str] = ()) -> str:
        """Return the error message with the locations of `keys`, and of the keys it mentions, added to each line."""
        if not self.files:
            return text
        key_lines_by_file = [(name, _key_lines(content)) for name, content in self.files]
        return "\n".join(_with_location(line, keys, key_lines_by_file) for line in text.split("\n"))


@contextmanager
def add_error_locations(origins: Origins) -> Iterator[None]:
    """Add locations to any ConfigError raised inside the `with` block."""
    try:
        yield
    except ConfigError as error:
        message = origins.add_locations(str(error), error.keys)
        raise ConfigError(message, keys=error.keys) from None


def _with_location(
    line: str, keys: Sequence[str], file_locations: Sequence[tuple[str, Mapping[str, list[int]]]]
) -> str:
    all_keys = [*keys, *_KEY_PATTERN.findall(line)]
    locations = [location for key in all_keys if (location := _last_location(key, file_locations))]
    for name, number in _LIST_ELEMENT_PATTERN.findall(line):
        locations += _element_location(name, int(number), file_locations)
    location_text = ", ".join(list(dict.fromkeys(locations))[:LOCATIONS_MAX])
    return f"{line} ({location_text})" if location_text else line


def _last_location(key: str, file_locations: Sequence[tuple[str, Mapping[str, list[int]]]]) -> str:
    """Return the location where a key was last set, since later files take precedence."""
    for name, lines_by_key in reversed(file_locations):
        if lines := lines_by_key.get(key):
            return f"{name}:{lines[-1]}"
    return ""


def _element_location(
    list_key: str, number: int, file_locations: Sequence[tuple[str, Mapping[str, list[int]]]]
) -> list[str]:
    """Return the location of an element of a merged list. Within each file, single blocks come after the list."""
    for name, lines_by_key in file_locations:
        lines = [
            *lines_by_key.get(f"{list_key}[]", ()),
            *lines_by_key.get(f"{_SINGULAR_BY_PLURAL.get(list_key, '')}[]", ()),
        ]
        if number < len(lines):
            return [f"{name}:{lines[number]}"]
        number -= len(lines)
    return []


# --- reading -------------------------------------------------------------------------------------------------------

Token = tuple[str, str, int]
"""A token's kind, text and line number."""


def _tokens(text: str) -> Iterator[Token]:
    line = 1
    for match in _TOKEN_PATTERN.finditer(text):
        if match["quoted"] is not None:
            yield "name", match["quoted"], line
        elif match["word"] is not None:
            yield "name", match["word"], line
        elif match["mark"] is not None:
            yield match["mark"], "", line
        elif match["heredoc"] is not None:
            yield "name", "", line
        line += match[0].count("\n")


def _key_lines(text: str) -> dict[str, list[int]]:
    """Return the lines of each dotted key in already parsed JSON or HCL. `services[]` has the lines of the elements."""
    reader = _KeyLocator(list(_tokens(text)))
    with suppress(RecursionError):  # at worst, a location is missing
        reader.block("")
    return reader.places


class _KeyLocator:
    """Walks blocks and lists, skipping unexpected tokens."""

    def __init__(self, tokens: Sequence[Token]) -> None:
        self._tokens = tokens
        self._position = 0
        self.places: dict[str, list[int]] = {}

    def _peek_kind(self) -> str:
        return self._tokens[self._position][0] if self._position < len(self._tokens) else ""

    def _record_line(self, path: str) -> None:
        self.places.setdefault(path, []).append(self._tokens[self._position][2])

    def block(self, prefix: str) -> None:
        """Read keys and their values up to the end of the block."""
        while kind := self._peek_kind():
            if kind == "name":
                path = prefix + self._tokens[self._position][1].lower()
                self._record_line(path)
                while self._peek_kind() == "name":  # HCL's labels
                    self._position += 1
                if self._peek_kind() in ("=", ":"):
                    self._position += 1
                self._read_value(path)
                continue
            self._position += 1
            if kind == "}" and prefix:
                return

    def _read_value(self, path: str) -> None:
        kind = self._peek_kind()
        if kind == "{":
            self._record_line(f"{path}[]")
            self._position += 1
            self.block(f"{path}.")
        elif kind == "[":
            self._position += 1
            while (kind := self._peek_kind()) not in ("]", ""):
                if kind in "{[":
                    self._read_value(path)
                else:
                    self._position += 1
            self._position += 1
        else:
            self._position += 1

"""Runs untrusted regular expressions with RE2, which uses Go's syntax and matches in linear time. Does no I/O.

Linear time can still be too long. Compile time grows with the size of the expanded expression (`a{1000}`), and search
time with the expression size times the input length. Expression size is therefore limited, and searches are charged to
a `Budget`. RE2 is imported on first use.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record

NO_RE2 = "regular expressions need the package google-re2, which is not installed with this agent"
CHARACTERS_MAX = 4096
SIZE_MAX = 4096
"""The maximum number of characters and classes in an expression after counted repeats are expanded.

An expression of this size compiles in at most 0.1 s.
"""
UNICODE_CLASS_SIZE = 32
"""The size charged for a class such as `\\pL`, for which RE2 needs a thousand instructions."""
BASE_MEMORY_BYTES = 128 * 1024
MEMORY_BYTES_PER_SIZE = 768
"""RE2's memory per unit of expression size, on top of `BASE_MEMORY_BYTES`. The total is at most 3.2 MiB."""
SMALL_SIZE_MAX = 256
SMALL_CACHE_SIZE = 128
LARGE_CACHE_SIZE = 4
"""The number of large compiled expressions to cache. All cached expressions together use at most 53 MiB."""

STEPS_MAX = 1 << 22
"""The search budget for an event, a gossip query or a template.

A step takes at most 20 ns, and usually less than 1 ns.
"""
STEPS_PER_SEARCH = 128


class BadRegexp(ValueError):
    """Raised when a regular expression is invalid, too large, or too expensive for the given input."""


class Budget:
    """The remaining number of regex search steps allowed for one request."""

    def __init__(self, steps: int = STEPS_MAX) -> None:
        self.left = steps

    def spend(self, steps: int) -> None:
        """Deduct steps from the budget. Raises BadRegexp if it is exhausted."""
        self.left -= steps
        if self.left < 0:
            raise BadRegexp("searching this much text could take too long; simplify the regular expression")


class Regexp(Record):
    """A compiled expression. Searches are unanchored, and raise BadRegexp when their budget is used up."""

    program: Any
    size: int
    width: int
    """The number of positions in the expression that can be active at once, which is the steps per input byte."""

    def matches(self, text: str, budget: Budget | None = None) -> bool:
        """Return whether the text contains a match."""
        data = _encode_utf8(text)
        (budget or Budget()).spend(STEPS_PER_SEARCH + self.width * len(data))
        return self.program.search(data) is not None

    def groups(self, text: str) -> tuple[str, ...]:
        """Return the first match and its groups, or an empty tuple. Groups that did not participate are empty."""
        data = _encode_utf8(text)
        count = self.program.groups + 1
        Budget().spend(self.width * len(data) * (1 + count // 8))  # each step copies the groups' positions
        match = self.program.search(data)
        if match is None:
            return ()
        spans = (
            [len(data[: max(offset, 0)].decode(errors="ignore")) for offset in match.span(n)] for n in range(count)
        )
        return tuple(text[start:end] for start, end in spans)


def compile_regexp(text: str, *, groups: bool = False) -> Regexp:
    """Compile an expression. With `groups`, `Regexp.groups` also returns capture groups. Raises BadRegexp."""
    if len(text) > CHARACTERS_MAX:
        raise BadRegexp(f"longer than {CHARACTERS_MAX} characters")
    size, width = _size_and_width(text)
    return (_compile_small if size <= SMALL_SIZE_MAX else _compile_large)(text, size, width, groups)


@lru_cache(SMALL_CACHE_SIZE)
def re2_syntax_error(text: str) -> str | None:
    """Return the syntax error that RE2 itself, and therefore Envoy, finds in an expression, or None.

    Unlike `compile_regexp`, this accepts what only Go refuses, and any size. Very long expressions are not checked.
    """
    if (re2 := _import_re2()) is None:
        return NO_RE2
    if len(text) > CHARACTERS_MAX:
        return None
    options = re2.Options()
    options.log_errors = False
    options.max_mem = BASE_MEMORY_BYTES  # RE2 parses first, and then gives up early on a large expression
    try:
        re2.compile(_encode_utf8(text), options)
    except re2.error as error:
        message: str = error.args[0].decode(errors="replace")
        return None if message.startswith("pattern too large") else message
    finally:
        re2.purge()
    return None


def _import_re2() -> Any:
    """Return the module, or None on a platform for which it has no wheel."""
    try:
        import re2  # noqa: PLC0415 - it may be missing
    except ModuleNotFoundError:
        return None
    return re2


_SURROGATE_PATTERN = patterns.pattern("[\ud800-\udfff]")


def _encode_utf8(text: str) -> bytes:
    """Encode text for searching. As in Go, each invalid UTF-8 byte (a surrogate here) becomes U+FFFD."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        return _SURROGATE_PATTERN.sub("\ufffd", text).encode()


def _compile(text: str, size: int, width: int, captures_groups: bool) -> Regexp:
    if (re2 := _import_re2()) is None:
        raise BadRegexp(NO_RE2)
    if surrogate_match := _SURROGATE_PATTERN.search(text):
        raise BadRegexp(f"error parsing regexp: invalid UTF-8: `{text[surrogate_match.start() :]}`")
    if size > SIZE_MAX:
        raise BadRegexp(_too_large_message(text))
    options = re2.Options()
    options.log_errors = False
    options.never_capture = not captures_groups
    options.max_mem = BASE_MEMORY_BYTES + MEMORY_BYTES_PER_SIZE * size
    try:
        return Regexp(re2.compile(text.encode(), options), size, width)
    except re2.error as error:
        raise BadRegexp(_go_error_message(error.args[0].decode(errors="replace"), text)) from None
    finally:
        re2.purge()  # the library's cache limits entries, not bytes


_compile_small = lru_cache(SMALL_CACHE_SIZE)(_compile)
_compile_large = lru_cache(LARGE_CACHE_SIZE)(_compile)

_GO_MESSAGES = {
    "missing ]": "missing closing ]",
    "missing )": "missing closing )",
    "trailing \\": "trailing backslash at end of expression",
    "no argument for repetition operator": "missing argument to repetition operator",
    "invalid repetition size": "invalid repeat count",
    "bad repetition operator": "invalid nested repetition operator",
    "invalid perl operator": "invalid or unsupported Perl syntax",
    "invalid named capture group": "invalid named capture",
}


def _go_error_message(message: str, text: str) -> str:
    if message.startswith("pattern too large"):
        return _too_large_message(text)
    problem, _, fragment = message.partition(": ")
    return f"error parsing regexp: {_GO_MESSAGES.get(problem, problem)}: `{fragment}`"


def _too_large_message(text: str) -> str:
    return f"error parsing regexp: expression too large: `{text}`"


_SYNTAX_TOKEN = patterns.pattern(
    r"(?P<quoted>\\Q.*?(?:\\E|\Z))"
    r"|(?P<flags>\(\?[-imsU]*\))"
    r"|(?P<open>\((?:\?[-imsU]*:|\?P?<\w+>)?)"
    r"|(?P<close>\))"
    r"|\{(?P<least>0|[1-9][0-9]{0,3})(?:,(?P<most>0|[1-9][0-9]{0,3})?)?\}"
    r"|(?P<operator>[*+?])"
    r"|(?P<set>\[\^?\]?(?:\[:\^?[a-z]+:\]|\\.|[^\]\\])*+\]?|\\[pPx]\{\^?\w*\}|\\[pP].|\\.|[.|^$])"
    r"|(?P<literal>.)",
    re.DOTALL,
)
REPEAT_MAX = 1000
"""RE2's limit on counted repeats. RE2 itself reports the error for larger counts."""


@lru_cache(SMALL_CACHE_SIZE)
def _size_and_width(text: str) -> tuple[int, int]:
    """Return the size and width of an expression before RE2 compiles it. Syntax errors are left for RE2 to report.

    In a run of literals, the active positions cannot outnumber the occurrences of the run's first character.
    """
    size = 0
    width = 1
    first_literal = ""
    open_groups: list[tuple[int, int]] = []
    previous_totals = size, width  # the totals before the element that a repeat operator would apply to
    for token in _SYNTAX_TOKEN.finditer(text):
        kind = token.lastgroup
        word = token[0]
        if word == r"\C":  # matches a single byte, which RE2 supports but Go does not
            raise BadRegexp(r"error parsing regexp: invalid escape sequence: `\C`")
        if kind == "open":
            open_groups.append((size, width))
            size += 1
        elif kind == "close":
            previous_totals = open_groups.pop() if open_groups else previous_totals
        elif kind in ("least", "most"):
            repeat_count = int(token["most"] or token["least"])
            if 1 < repeat_count <= REPEAT_MAX and size <= SIZE_MAX:
                size = previous_totals[0] + (size - previous_totals[0]) * repeat_count
                width = previous_totals[1] + max(width - previous_totals[1], 1) * repeat_count
        elif kind == "operator":
            size = size + 1
            width = width + 1
        elif kind == "literal":
            previous_totals = size, width
            first_literal = first_literal or word.casefold()
            size = size + 1
            width = width + (word.casefold() == first_literal)
        elif kind != "flags" and word != r"\Q\E":
            previous_totals = size, width
            unicode_class_count = word.count(r"\p") + word.count(r"\P")
            size += len(word) if kind == "quoted" else UNICODE_CLASS_SIZE * unicode_class_count or 1
            width += len(word) if kind == "quoted" else 1 + 4 * unicode_class_count
        if kind != "literal":
            first_literal = ""
    return size, width

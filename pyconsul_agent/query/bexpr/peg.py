"""A pure PEG parser whose error messages match those of Go's pigeon.

The filter language is defined by a pigeon-generated parser, and clients see its errors, so this one behaves the same.
It tracks the furthest position reached and what was expected there, and an error from an action or a predicate counts
even if another alternative then matches. Unlike pigeon, it memoizes each rule's result at each position. This changes
no outcome, but makes the time linear in the length of the text, whereas pigeon's is exponential in nested parentheses.

A grammar is built from functions `matcher(run, at)`, which return `(end, value)` or None. Positions are character
indexes; errors show them as line:column (byte offset).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.wire.go.gotypes import quote

Matched = tuple[int, Any] | None
Matcher = Callable[["ParseState", int], Matched]


class ParseError(ValueError):
    """Raised when the input does not match the grammar. The message includes the position and the reason."""


class TooDeep(ParseError):
    """The expression exceeds the parser's nesting limit."""


class ParseState:
    """The state of one parse: memoized results, the furthest failures and the reported errors."""

    def __init__(self, text: str, depth_max: int) -> None:
        self.text = text
        self.depth_left = depth_max
        self.is_inverted = False
        self.rules: list[str] = []
        self.memo: dict[tuple[str, int, bool], Matched] = {}
        self.expected_position = 0
        self.wanted: set[str] = set()
        self._errors: dict[str, None] = {}
        if text and _is_invalid_utf8(text[0]):
            self.report("invalid encoding", 0)

    def record_expected(self, failed: bool, position: int, expected: str) -> None:
        """Record `expected` at `position` if the match failed or, inside a negation, if it succeeded."""
        if failed == self.is_inverted or position < self.expected_position:
            return
        if position > self.expected_position:
            self.expected_position = position
            self.wanted = set()
        self.wanted.add("!" + expected if self.is_inverted else expected)

    def step(self, at: int) -> int:
        """Return the position after the character at `at`, and report an error if the next one is invalid UTF-8."""
        at += 1
        if at < len(self.text) and _is_invalid_utf8(self.text[at]):
            self.report("invalid encoding", at)
        return at

    def report(self, problem: str, at: int) -> None:
        """Record an error for the current rule. Backtracking does not undo it."""
        rule = f": rule {self.rules[-1]}" if self.rules else ""
        self._errors[f"{self.format_position(at)}{rule}: {problem}"] = None

    def format_position(self, position: int) -> str:
        """Format a position as `line:column (offset)`. As in pigeon, a newline is column 0 of the next line."""
        prefix = self.text[: position + 1]
        line = prefix.count("\n") + 1
        column = position - prefix.rfind("\n") if "\n" in prefix else position + 1
        return f"{line}:{column} ({len(self.text[:position].encode('utf-8', 'surrogateescape'))})"

    def finish(self, match: Matched) -> Any:
        """Return the value of the whole parse. Raises ParseError."""
        if self._errors:
            raise ParseError("\n".join(self._errors))
        if match is None:
            names = sorted(self.wanted - {"!."}, key=lambda name: name.encode("utf-8", "surrogateescape"))
            if "!." in self.wanted:
                names.append("EOF")
            expected_text = names[0] if len(names) == 1 else f"{', '.join(names[:-1])} or {names[-1]}" if names else ""
            raise ParseError(
                f"{self.format_position(self.expected_position)}: no match found, expected: {expected_text}"
            )
        return match[1]


def _is_invalid_utf8(character: str) -> bool:
    return "\udc80" <= character <= "\udcff"


# --- terminals ------------------------------------------------------------------------------------------------------


def literal(text: str) -> Matcher:
    """Match exactly `text`."""
    name = quote(text)

    def match(run: ParseState, at: int) -> Matched:
        if not run.text.startswith(text, at):
            _skip_matching_prefix(run, at, text)
            run.record_expected(True, at, name)
            return None
        end = at
        for _ in text:
            end = run.step(end)
        run.record_expected(False, at, name)
        return end, text

    return match


def _skip_matching_prefix(run: ParseState, position: int, text: str) -> None:
    """Step over the matching prefix of `text`, so that invalid UTF-8 right after it is still reported."""
    for character in text:
        if not run.text.startswith(character, position):
            return
        position = run.step(position)


def one_of(name: str, characters: str) -> Matcher:
    """Match one character from a class, which errors call `name`."""
    character_set = frozenset(characters)

    def match(run: ParseState, at: int) -> Matched:
        if at >= len(run.text) or run.text[at] not in character_set:
            run.record_expected(True, at, name)
            return None
        end = run.step(at)
        run.record_expected(False, at, name)
        return end, run.text[at]

    return match


def any_character(run: ParseState, at: int) -> Matched:
    """Match any one character."""
    if at >= len(run.text):
        run.record_expected(True, at, ".")
        return None
    end = run.step(at)
    run.record_expected(False, at, ".")
    return end, run.text[at]


# --- combinations ---------------------------------------------------------------------------------------------------


def sequence(*parts: Matcher, build: Callable[..., Any] | None = None) -> Matcher:
    """Match all parts in order. The value is a list, or `build(*values)`."""

    def match(run: ParseState, at: int) -> Matched:
        values = []
        for part in parts:
            result = part(run, at)
            if result is None:
                return None
            at, value = result
            values.append(value)
        return at, values if build is None else build(*values)

    return match


def choice(*alternatives: Matcher) -> Matcher:
    """Match the first alternative that succeeds."""

    def match(run: ParseState, at: int) -> Matched:
        for alternative in alternatives:
            if (result := alternative(run, at)) is not None:
                return result
        return None

    return match


def maybe(part: Matcher) -> Matcher:
    """Match `part` optionally."""
    return lambda run, at: part(run, at) or (at, None)


def many(part: Matcher, *, min_count: int = 0) -> Matcher:
    """Match `part` as often as possible, and at least `min_count` times. The value is a list."""

    def match(run: ParseState, at: int) -> Matched:
        values = []
        while (result := part(run, at)) is not None:
            at, value = result
            values.append(value)
        return (at, values) if len(values) >= min_count else None

    return match


def chain(part: Matcher, separator: Matcher, build: Callable[[list[Any]], Any]) -> Matcher:
    """Match `part joint part ...`, like a right-recursive rule but without the recursion depth."""

    def match(run: ParseState, at: int) -> Matched:
        result = part(run, at)
        if result is None:
            return None
        end = result[0]
        values = [result[1]]
        while (separator_result := separator(run, end)) is not None and (
            result := part(run, separator_result[0])
        ) is not None:
            end = result[0]
            values.append(result[1])
        return end, values[0] if len(values) == 1 else build(values)

    return match


def followed_by(part: Matcher) -> Matcher:
    """Succeed without consuming input if `part` matches next."""
    return lambda run, at: None if part(run, at) is None else (at, None)


def not_followed_by(part: Matcher) -> Matcher:
    """Succeed without consuming input if `part` does not match next."""

    def match(run: ParseState, at: int) -> Matched:
        run.is_inverted = not run.is_inverted
        result = part(run, at)
        run.is_inverted = not run.is_inverted
        return (at, None) if result is None else None

    return match


def error(problem: str) -> Matcher:
    """Return a matcher that reports `problem` and fails."""

    def match(run: ParseState, at: int) -> Matched:
        run.report(problem, at)
        return None

    return match


def capture_text(part: Matcher, build: Callable[[str], Any] = str) -> Matcher:
    """Match `part`, and build the value from the matched text. A ValueError from `build` is reported."""

    def match(run: ParseState, at: int) -> Matched:
        result = part(run, at)
        if result is None:
            return None
        try:
            return result[0], build(run.text[at : result[0]])
        except ValueError as problem:
            run.report(str(problem), at)
            return result[0], ""

    return match


class Rule:
    """A named, memoized matcher, which errors call `display_name`. Its body may be set after it is referenced."""

    def __init__(self, name: str, display_name: str = "", *, is_nested: bool = False) -> None:
        self._name = name
        self._display_name = quote(display_name) if display_name else name
        self._is_nested = is_nested
        self.body: Matcher = any_character

    def __call__(self, run: ParseState, at: int) -> Matched:
        key = (self._name, at, run.is_inverted)
        if key in run.memo:
            return run.memo[key]
        if self._is_nested:
            run.depth_left -= 1
            if run.depth_left < 0:
                raise TooDeep("the expression is nested too deeply")
        run.rules.append(self._display_name)
        result = run.memo[key] = self.body(run, at)
        run.rules.pop()
        if self._is_nested:
            run.depth_left += 1
        return result


def rule(name: str, display_name: str, body: Matcher) -> Rule:
    """Create a rule together with its body."""
    new_rule = Rule(name, display_name)
    new_rule.body = body
    return new_rule


def parse(start: Matcher, text: str, *, depth_max: int) -> Any:
    """Parse `text` and return its value. `start` itself must match the end of the input. Raises ParseError."""
    run = ParseState(text, depth_max)
    return run.finish(start(run, 0))

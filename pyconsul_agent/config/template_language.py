"""Parses and runs the part of Go's template language that addresses use. Performs no I/O.

It has pipelines, parentheses, comments, variables, `if`, `with` and `range`. The caller supplies the functions.
"""

from __future__ import annotations

from collections import ChainMap, deque
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from pyconsul_agent.primitives import patterns
from pyconsul_agent.wire.go.gotypes import quote

NESTING_MAX = 32
STEPS_MAX = 100_000
TEXT_CHARACTERS_MAX = 65_536

_STRING = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_ACTION_PATTERN = patterns.pattern(
    r"(?s)(?:\s*\{\{-\s|\{\{)(?:/\*.*?\*/|((?:" + _STRING + r'|[^"`])*?))(?:\s-\}\}\s*|\}\})'
)
"""Matches an action or a comment. `{{- ` and ` -}}` also consume the adjacent whitespace."""
_WORD_PATTERN = patterns.pattern(_STRING + r"|[+-]?\d+|[$.]\w*|\w+|:=|\S")
_ESCAPE_PATTERN = patterns.pattern(r'\\([\\"])')
_NUMBER_PATTERN = patterns.pattern(r"[+-]?\d{1,9}")
_END_OF_ACTION = "}}"

Variables = ChainMap[str, object]
"""The variables in scope, including the cursor `.`."""
Expression = Callable[[Variables], object]
Functions = Mapping[str, Callable[..., object]]


class Refused(Exception):
    """An unusable template. The message gives the reason, in Go's wording where there is one."""


class _Action(NamedTuple):
    """A pipeline with the variables that it sets. With a keyword, it controls the actions in `body` and `otherwise`."""

    keyword: str | None
    names: list[str]
    is_assignment: bool
    pipeline: Expression
    body: list[_Action]
    otherwise: list[_Action]


def render(template: str, functions: Functions, cursor: object) -> str:
    """Return a template's output. Raises Refused."""
    actions = _Parser(template, functions).parse()
    output = ""
    for step, text in enumerate(_run(actions, ChainMap({".": cursor, "$": cursor}))):
        if step > STEPS_MAX:
            raise Refused("too many steps")
        output = as_text(output + text)
    return output


def as_text(value: object) -> str:
    """Return a value as it is printed, with spaces between the items of a list. Raises Refused if it is too long."""
    text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    if len(text) > TEXT_CHARACTERS_MAX:
        raise Refused("the result is too long")
    return text


def _run(actions: list[_Action], variables: Variables) -> Iterator[str]:
    """Yield the output of the actions. Each action yields at least once, so that the caller can count the steps."""
    for action in actions:
        value = action.pipeline(variables)
        if action.keyword is None:
            _set_variables(action, variables, value)
            yield "" if action.names else as_text(value)
        else:
            yield ""
            yield from _run_block(action, value, variables.new_child())


def _run_block(action: _Action, value: object, variables: Variables) -> Iterator[str]:
    _set_variables(action, variables, value)
    if not value:
        yield from _run(action.otherwise, variables)
    elif action.keyword == "if":
        yield from _run(action.body, variables)
    elif action.keyword == "with":
        yield from _run(action.body, variables.new_child({".": value}))
    elif isinstance(value, list):
        for index, element in enumerate(value):
            _set_variables(action, variables, index, element)
            yield from _run(action.body, variables.new_child({".": element}))
    else:
        raise Refused(f"range can't iterate over {value}")


def _set_variables(action: _Action, variables: Variables, *values: object) -> None:
    """Set the action's variables. A single variable gets the last value."""
    for name, value in zip(reversed(action.names), reversed(values), strict=False):
        scope = _scope_of(name, variables) if action.is_assignment else variables
        scope[name] = value


def _scope_of(name: str, variables: Variables) -> Variables:
    if name not in variables:
        raise Refused(f"undefined variable {quote(name)}")
    while name not in variables.maps[0]:
        variables = variables.parents
    return variables


def _words(template: str) -> Iterator[str]:
    """Yield the words of all actions. The text between two actions becomes an action that prints a raw string."""
    for index, part in enumerate(_ACTION_PATTERN.split(template)):
        if index % 2 == 0:
            if "{{" in part:
                raise Refused("unexpected unclosed action in command")
            yield from (f"`{part}`", _END_OF_ACTION)
        elif part is not None:
            yield from (*_WORD_PATTERN.findall(part), _END_OF_ACTION)


class _Parser:
    """A recursive descent parser. Its methods consume words, and raise Refused."""

    def __init__(self, template: str, functions: Functions) -> None:
        self._words = deque(_words(template))
        self._functions = functions

    def parse(self) -> list[_Action]:
        actions = self._actions(0)
        if self._words:
            raise Refused(f"unexpected {quote(self._words[0])}")
        return actions

    def _accept(self, *words: str) -> str | None:
        return self._words.popleft() if self._words and self._words[0] in words else None

    def _expect(self, word: str) -> None:
        if not self._accept(word):
            raise Refused(f"unexpected {quote(self._words[0])} in command" if self._words else "unexpected EOF")

    def _actions(self, depth: int) -> list[_Action]:
        actions = []
        while self._words and self._words[0] not in ("else", "end"):
            actions.append(self._action(depth))
        return actions

    def _action(self, depth: int) -> _Action:
        keyword = self._accept("if", "with", "range")
        names = []
        operator = None
        while self._words[0].startswith("$") and self._words[1] in (",", ":=", "="):
            names.append(self._words.popleft())
            operator = self._words.popleft()
        pipeline = self._pipeline(depth)
        self._expect(_END_OF_ACTION)
        body = self._actions(depth + 1) if keyword else []
        otherwise = self._end_of_block(depth + 1) if keyword else []
        return _Action(keyword, names, operator == "=", pipeline, body, otherwise)

    def _end_of_block(self, depth: int) -> list[_Action]:
        """Parse through the block's `end`, and return its `else` branch."""
        otherwise = []
        if self._accept("else"):
            if self._words[0] == "if":
                return [self._action(depth)]
            self._expect(_END_OF_ACTION)
            otherwise = self._actions(depth)
        self._expect("end")
        self._expect(_END_OF_ACTION)
        return otherwise

    def _pipeline(self, depth: int) -> Expression:
        if depth > NESTING_MAX:
            raise Refused("nested too deeply")
        first = self._command(depth) if self._words[0].isidentifier() else self._operand(depth)
        commands = []
        while self._accept("|"):
            commands.append(self._command(depth))

        def evaluate(variables: Variables) -> object:
            value = first(variables)
            for command in commands:
                value = command(variables, value)
            return value

        return evaluate

    def _next_word(self) -> str:
        if self._is_at_end_of_command():
            raise Refused("missing value for command")
        return self._words.popleft()

    def _is_at_end_of_command(self) -> bool:
        return self._words[0] in ("|", ")", _END_OF_ACTION)

    def _command(self, depth: int) -> Callable[..., object]:
        name = self._next_word()
        operands = []
        while not self._is_at_end_of_command():
            operands.append(self._operand(depth))
        return self._call(name, operands)

    def _call(self, name: str, operands: list[Expression]) -> Callable[..., object]:
        if name not in self._functions:
            raise Refused(f"function {quote(name)} not defined")

        def call(variables: Variables, *piped: object) -> object:
            arguments = [operand(variables) for operand in operands]
            try:
                return self._functions[name](*arguments, *piped)
            except TypeError:
                raise Refused(f"wrong number or type of args for {name}") from None

        return call

    def _operand(self, depth: int) -> Expression:
        word = self._next_word()
        if word == "(":
            pipeline = self._pipeline(depth + 1)
            self._expect(")")
            return pipeline
        if word == "." or word.startswith("$"):
            return lambda variables: _scope_of(word, variables)[word]
        if word in self._functions:
            return self._call(word, [])
        constant = _constant(word)
        return lambda variables: constant


def _constant(word: str) -> str | int:
    if word.startswith("`"):
        return word[1:-1]
    if word.startswith('"'):
        return _ESCAPE_PATTERN.sub(r"\1", word[1:-1])
    if _NUMBER_PATTERN.fullmatch(word):
        return int(word)
    if word.isidentifier():  # compat: Go refuses an argument whose quotes a shell has removed
        return word
    raise Refused(f"unexpected {quote(word)} in command")

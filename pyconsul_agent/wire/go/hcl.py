r"""HCL version 1: the language of configuration files and of ACL rules (docs/internals/hcl.md).

`parse` returns the items in order. `to_plain_values` converts them to the maps and lists that Go's decoder would
produce. Every object is wrapped in a list, because a block may be repeated.

>>> to_plain_values(parse('ports { http = 8500, dns = -1 }'))
{'ports': [{'http': 8500, 'dns': -1}]}
>>> to_plain_values(parse('key_prefix "" { policy = "read" }\nkey_prefix "a" { policy = "deny" }'))
{'key_prefix': [{'': [{'policy': 'read'}]}, {'a': [{'policy': 'deny'}]}]}

`${...}` stays literal text: version 1 leaves interpolation to the program.
"""

from __future__ import annotations

import re
from typing import Any
lazy import unicodedata

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record

CHARACTERS_MAX = 4 * 1024 * 1024
"""The maximum length of an HCL document."""

DEPTH_MAX = 64
"""The maximum nesting depth of blocks and lists."""

Value = Any
"""An HCL value: a str, bool, int, float, list of values, or `Block`."""


class Item(Record):
    """An assignment (`key = value`) or a block with optional labels (`service "web" { ... }`).

    `offset` is the position of the item, and `value_offset` is the position of its value.
    """

    keys: tuple[str, ...]
    value: Value
    offset: int
    value_offset: int = 0


class Block(Record):
    """The items between braces, in order."""

    items: tuple[Item, ...]


def parse(text: str) -> Block:
    """Parse an HCL document. Raises DecodeError with the line and column, such as `At 3:7: ...`."""
    if len(text) > CHARACTERS_MAX:
        raise DecodeError(f"HCL text of {len(text)} characters is too long")
    parser = _Parser(text.removeprefix("\ufeff"))
    items = parser.items(until="", depth=0)
    return Block(items)


def to_plain_values(block: Block) -> dict[str, Any]:
    """Convert a block to maps and lists like Go's decoder. Objects with the same key are collected in a list."""
    result: dict[str, Any] = {}
    for item in block.items:
        key, value = item.keys[0], _plain_value(item.value)
        if isinstance(item.value, Block):
            for label in reversed(item.keys[1:]):
                value = [{label: value}] if isinstance(value, list) else [{label: [value]}]
            value = value if isinstance(value, list) else [value]
            existing_value = result.get(key)
            result[key] = [*existing_value, *value] if isinstance(existing_value, list) else value
        else:
            result[key] = value
    return result


def _plain_value(value: Value) -> Any:
    if isinstance(value, Block):
        return to_plain_values(value)
    if isinstance(value, list):
        return [_plain_value(element) for element in value]
    return value


def describe_character(character: str) -> str:
    """Quote a character. Add the Unicode name of a non-ASCII one, which may be invisible or a look-alike."""
    name = "" if character.isascii() else unicodedata.name(character, "")
    return f"{character!r} ({name.lower()})" if name else repr(character)


def position(text: str, offset: int) -> str:
    """Return the line and column of an offset, such as `3:7`."""
    return f"{text.count(chr(10), 0, offset) + 1}:{offset - text.rfind(chr(10), 0, offset)}"


_SPACE_OR_COMMENT = patterns.pattern(r"[ \t\r\n]*+(?:(?:\#[^\n]*|//[^\n]*|/\*.*?\*/)[ \t\r\n]*+)*+", re.DOTALL)
_IDENTIFIER_PATTERN = patterns.pattern(r"[^\W\d][\w.\-]*")
_NUMBER_PATTERN = patterns.pattern(r"-?(?:0[xX][0-9a-fA-F]+|\d+(?:\.\d*)?(?:[eE][+-]?\d+)?|\.\d+(?:[eE][+-]?\d+)?)")
_HEREDOC_PATTERN = patterns.pattern(r"<<(-?)([^\W_][\w]*|_\w+)[ \t]*\r?\n")
_PLAIN_CHARACTERS = patterns.pattern(r'[^"\\$\n]+')
_ESCAPE_PATTERN = patterns.pattern(
    r"\\(?:([abfnrtv\\\"])|([0-7]{3})|x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8}))"
)
_ESCAPE_VALUES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\", '"': '"'}


class _Parser:
    """A recursive descent parser for HCL. `at` is the offset of the next character."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0

    def fail(self, reason: str, at: int | None = None) -> DecodeError:
        return DecodeError(f"At {position(self.text, self.at if at is None else at)}: {reason}")

    def peek(self) -> str:
        """Skip whitespace and comments, and return the next character, or "" at the end."""
        character = self.text[self.at : self.at + 1]
        if character not in " \t\r\n#/":
            return character
        match = _SPACE_OR_COMMENT.match(self.text, self.at)
        assert match is not None
        self.at = at = match.end()
        character = self.text[at : at + 1]
        if character == "/" and self.text.startswith("/*", at):
            raise self.fail("comment not terminated")
        return character

    def items(self, *, until: str, depth: int) -> tuple[Item, ...]:
        """Parse items up to and including `until`, which is a brace, or empty for the end of the text."""
        if depth > DEPTH_MAX:
            raise self.fail("blocks or lists are nested too deeply")
        items: list[Item] = []
        while (character := self.peek()) != until:
            if not character:
                # compat: EOF is reported one column after the last character (recorded from Consul 1.10.11).
                raise self.fail("object expected closing RBRACE got: EOF", self.at + 1)
            items.append(self.item(depth))
            if self.peek() == ",":
                self.at += 1
        self.at += len(until)
        return tuple(items)

    def item(self, depth: int) -> Item:
        offset = self.at
        keys = [self.key()]
        while True:
            character = self.peek()
            if character == "=":
                if len(keys) > 1:
                    raise self.fail("nested object expected: LBRACE got: ASSIGN")
                self.at += 1
                self.peek()
                value_offset = self.at
                return Item((keys[0],), self.value(depth), offset, value_offset)
            if character == "{":
                value_offset = self.at
                self.at += 1
                return Item(tuple(keys), Block(self.items(until="}", depth=depth + 1)), offset, value_offset)
            if not character or character in "}],:;":
                raise self.fail(f"key '{keys[-1]}' expected start of object ('{{') or assignment ('=')")
            keys.append(self.key())

    def key(self) -> str:
        if self.text[self.at] == '"':
            return self.string()
        match = _IDENTIFIER_PATTERN.match(self.text, self.at)
        if match is None:
            raise self.fail(f"illegal character {describe_character(self.text[self.at])}, expected a key")
        self.at = match.end()
        return match.group()

    def value(self, depth: int) -> Value:
        character = self.peek()
        if character == '"':
            return self.string()
        if character == "{":
            self.at += 1
            return Block(self.items(until="}", depth=depth + 1))
        if character == "[":
            self.at += 1
            return self.list(depth + 1)
        if self.text.startswith("<<", self.at):
            return self.heredoc()
        match = _NUMBER_PATTERN.match(self.text, self.at)
        if match is not None:
            return self.number(match)
        match = _IDENTIFIER_PATTERN.match(self.text, self.at)
        if match is not None and match.group() in ("true", "false"):
            self.at = match.end()
            return match.group() == "true"
        raise self.fail(f"Unknown token: {self.text[self.at : self.at + 20]!r}")

    def list(self, depth: int) -> list[Value]:
        if depth > DEPTH_MAX:
            raise self.fail("blocks or lists are nested too deeply")
        values: list[Value] = []
        while self.peek() != "]":
            if not self.peek():
                raise self.fail("error parsing list, expected comma or list end, got: EOF")
            values.append(self.value(depth))
            character = self.peek()
            if character == ",":
                self.at += 1
            elif character != "]":
                raise self.fail("error parsing list, expected comma or list end")
        self.at += 1
        return values

    def number(self, match: re.Match[str]) -> int | float:
        start = self.at
        literal = match.group()
        self.at = match.end()
        if re.match(r"[\w.]", self.text[self.at : self.at + 1]):
            raise self.fail("malformed number", start)
        sign, digits = (-1, literal[1:]) if literal.startswith("-") else (1, literal)
        if len(digits) > 400:
            raise self.fail("number too long", start)
        if digits[:2].lower() == "0x":
            return sign * int(digits, 16)
        if digits.isdigit():
            if len(digits) > 1 and digits[0] == "0":
                if re.search("[89]", digits):
                    raise self.fail("illegal octal number", start)
                return sign * int(digits, 8)
            return sign * int(digits)
        return sign * float(digits)

    def string(self) -> str:
        """Parse a quoted string. Inside `${ }`, quotes and newlines are ordinary characters."""
        start = self.at
        self.at += 1
        parts: list[str] = []
        while True:
            match = _PLAIN_CHARACTERS.match(self.text, self.at)
            if match is not None:
                parts.append(match.group())
                self.at = match.end()
            character = self.text[self.at : self.at + 1]
            if character == '"':
                self.at += 1
                return "".join(parts)
            if character == "\\":
                parts.append(self.escape())
            elif character == "$" and self.text.startswith("${", self.at):
                parts.append(self.interpolation(start))
            elif character == "$":
                parts.append("$")
                self.at += 1
            else:
                raise self.fail("literal not terminated", start)

    def escape(self) -> str:
        match = _ESCAPE_PATTERN.match(self.text, self.at)
        if match is None:
            raise self.fail("illegal char escape")
        self.at = match.end()
        letter, octal, hex_byte, short_unicode, long_unicode = match.groups()
        if letter is not None:
            return _ESCAPE_VALUES[letter]
        code_point = int(octal, 8) if octal is not None else int(hex_byte or short_unicode or long_unicode, 16)
        if code_point > 0x10FFFF or 0xD800 <= code_point <= 0xDFFF:
            raise self.fail("illegal char escape: invalid Unicode code point", match.start())
        return chr(code_point)

    def interpolation(self, start: int) -> str:
        start_offset = self.at
        brace_depth = 0
        for position in range(self.at, len(self.text)):
            character = self.text[position]
            brace_depth += (character == "{") - (character == "}")
            if character == "}" and brace_depth == 0:
                self.at = position + 1
                return self.text[start_offset : self.at]
        raise self.fail("literal not terminated", start)

    def heredoc(self) -> str:
        start = self.at
        match = _HEREDOC_PATTERN.match(self.text, self.at)
        if match is None:
            raise self.fail("malformed heredoc")
        end = re.compile(rf"^([ \t]*){re.escape(match.group(2))}[ \t]*\r?$", re.MULTILINE).search(
            self.text, match.end()
        )
        if end is None:
            raise self.fail("heredoc not terminated", start)
        body = self.text[match.end() : end.start()].replace("\r\n", "\n")
        indent = end.group(1)
        self.at = end.end()
        if not match.group(1):
            return body + indent  # the indentation before the end marker is part of the text
        lines = body.split("\n")
        if all(line.startswith(indent) for line in lines[:-1]):
            return "\n".join(line.removeprefix(indent) for line in lines)
        return body

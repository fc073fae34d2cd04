"""Finds out from a function's bytecode where an interrupt is safe, and where it would skip the function's clean-up."""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
from collections.abc import Iterator
from types import CodeType, FrameType

CACHED_CODE_OBJECTS_MAX = 256
_FALLIBLE_OPERATIONS = (
    "BINARY_",
    "CALL",
    "COMPARE_OP",
    "CONTAINS_OP",
    "DELETE_ATTR",
    "DELETE_SUBSCR",
    "FOR_ITER",
    "LOAD_ATTR",
    "LOAD_DEREF",
    "LOAD_GLOBAL",
    "LOAD_NAME",
    "STORE_ATTR",
    "STORE_SLICE",
    "STORE_SUBSCR",
)
"""Prefixes of the names of instructions that can raise an exception in any program."""
_NAME_STORES = ("STORE_FAST", "STORE_FAST_LOAD_FAST", "STORE_DEREF", "STORE_NAME", "STORE_GLOBAL")
_NAME_LOADS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_NAME", "LOAD_GLOBAL")
_EXCEPT_TESTS = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")


class _Bytecode:
    """A function's instructions, with their exception handlers."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        self.instructions = list(bytecode)
        self._handlers: dict[int, int] = {
            offset: entry.target
            for entry in bytecode.exception_entries  # type: ignore[attr-defined]
            for offset in range(entry.start, entry.end, 2)
        }

    def handler(self, offset: int) -> int | None:
        """Return the offset at which an exception of the instruction at `offset` is handled."""
        return self._handlers.get(offset)

    def finally_instructions(self) -> Iterator[dis.Instruction]:
        """Yield the instructions that `finally` clauses run for an exception.

        The code that handles an exception starts with PUSH_EXC_INFO, and has a handler of its own, which restores the
        previous exception. It is a `finally` unless it belongs to a `with`, drops the exception, or tests its class.
        """
        for first, second in zip(self.instructions, self.instructions[1:], strict=False):
            if first.opname != "PUSH_EXC_INFO" or second.opname in ("WITH_EXCEPT_START", "POP_TOP"):
                continue
            restorer = self.handler(first.offset)
            # An exception of the `try` body reaches the restorer too, but only through `first`.
            body = [
                item
                for item in self.instructions
                if self._first_handler_among(item.offset, first.offset, restorer) == restorer
            ]
            if not any(item.opname in _EXCEPT_TESTS and self.handler(item.offset) == restorer for item in body):
                yield from body

    def with_statements(self, offset: int) -> Iterator[int]:
        """Yield the position in `instructions` of the first instruction in each `with` that encloses `offset`."""
        for first, second in itertools.pairwise(self.instructions):
            is_exit = first.opname == "PUSH_EXC_INFO" and second.opname == "WITH_EXCEPT_START"
            if is_exit and self._first_handler_among(offset, first.offset) == first.offset:
                yield next(at for at, item in enumerate(self.instructions) if self.handler(item.offset) == first.offset)

    def _first_handler_among(self, offset: int, *candidates: int | None) -> int | None:
        """Return the first of the candidates that an instruction's exception reaches if every handler passes it on."""
        handler = self.handler(offset)
        visited = set()
        while handler is not None and handler not in candidates and handler not in visited:
            visited.add(handler)
            handler = self.handler(handler)
        return handler


@functools.lru_cache(CACHED_CODE_OBJECTS_MAX)
def finally_offsets(code: CodeType) -> frozenset[int]:
    """Return the offsets that belong to a `finally` clause.

    The compiler copies such a clause for each way out of its `try`. All copies have the same positions in the source.
    """
    bytecode = _Bytecode(code)
    originals = {(item.opname, item.positions) for item in bytecode.finally_instructions()}
    ends = [*(item.offset for item in bytecode.instructions[1:]), len(code.co_code)]
    return frozenset(
        offset
        for item, end in zip(bytecode.instructions, ends, strict=True)
        if (item.opname, item.positions) in originals
        for offset in range(item.offset, end, 2)  # a frame that is calling may point into the instruction's cache
    )


@functools.lru_cache(CACHED_CODE_OBJECTS_MAX)
def fallible_offsets(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions that may fail anyway, except for the calls of `__exit__`.

    The compiler covers these with the right handlers. It does not do so for all others, such as a loop's backward jump
    (CPython issues 130279 and 139622).
    """
    instructions = list(dis.get_instructions(code))
    exit_positions = {item.positions for item in instructions if item.opname == "WITH_EXCEPT_START"}
    return frozenset(
        item.offset
        for item in instructions
        if item.opname.startswith(_FALLIBLE_OPERATIONS)
        and not item.opname.startswith("CALL_INTRINSIC")
        and item.positions not in exit_positions
    )


@functools.lru_cache(CACHED_CODE_OBJECTS_MAX)
def start_offset(code: CodeType) -> int:
    """Return the offset of a function's first statement. An exception there acts like one before the call."""
    pairs = itertools.pairwise(dis.get_instructions(code))
    return next(second.offset for first, second in pairs if first.opname == "RESUME")


@functools.lru_cache(CACHED_CODE_OBJECTS_MAX)
def yield_offsets(code: CodeType) -> frozenset[int]:
    """Return the offsets at which a generator yields. An exception there acts like one that is thrown into it."""
    if not code.co_flags & inspect.CO_GENERATOR:
        return frozenset()
    return frozenset(item.offset for item in dis.get_instructions(code) if item.opname == "YIELD_VALUE")


@functools.lru_cache(CACHED_CODE_OBJECTS_MAX)
def managed_names(code: CodeType, offset: int, after_offset: int) -> list[tuple[str, list[str]]]:
    """Return the variables of the `with` statements that enclose `offset`, and that begin after `after_offset`.

    Each comes with the dotted name of what the statement calls: `("a", [])` for `with a`, and `("b", ["m", "f"])` for
    `with m.f() as b`. Statements with other expressions are left out.
    """
    bytecode = _Bytecode(code)
    instructions = bytecode.instructions
    names: list[tuple[str, list[str]]] = []
    for position in bytecode.with_statements(offset):
        if instructions[position - 1].offset <= after_offset:
            continue
        # The context manager is copied to look `__exit__` up, and that instruction has its place in the source.
        copy_position = max(at for at in range(position) if instructions[at].opname == "COPY")
        source, copy = instructions[copy_position - 1 : copy_position + 1]
        target = instructions[position]
        is_whole = source.positions == copy.positions  # unlike one branch of a conditional expression
        if (is_whole and source.opname.startswith(_NAME_LOADS)) or source.opname == "STORE_FAST_LOAD_FAST":
            names.append((_variables(source)[-1], []))
        elif is_whole and target.opname in _NAME_STORES and (callee := _callee(instructions[:copy_position])):
            names.append((_variables(target)[0], callee))
    return names


def _callee(instructions: list[dis.Instruction]) -> list[str]:
    """Return the dotted name that the last instruction calls. Its parts start where the call does in the source."""

    def start(item: dis.Instruction) -> object:
        return item.positions and (item.positions.lineno, item.positions.col_offset)

    if not instructions[-1].opname.startswith("CALL"):
        return []
    loads = (item for item in instructions if item.opname.startswith((*_NAME_LOADS, "LOAD_ATTR")))
    return [_variables(item)[0] for item in loads if start(item) == start(instructions[-1])]


def _variables(item: dis.Instruction) -> tuple[str, ...]:
    return item.argval if isinstance(item.argval, tuple) else (item.argval,)


def is_unwinding_with(frame: FrameType) -> bool:
    """Return whether a frame is calling `__exit__` because of an exception."""
    return frame.f_code.co_code[frame.f_lasti] == dis.opmap["WITH_EXCEPT_START"]

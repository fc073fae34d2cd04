"""Calls a hook before each instruction of chosen functions, in the thread that runs them.

`sys.monitoring` has one callback for the whole process, and few tool IDs. So all hooks share one ID, and only while
there is a hook. Code runs at full speed at all other times.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Collection
from types import CodeType, FrameType

Hook = Callable[[FrameType, int], None]
"""Receives a frame, and the offset of its next instruction. That instruction fails with what the hook raises."""

TOOL_IDS = (4, 3, 5, 2)
"""In order of preference. Python leaves 3 and 4 unassigned, and debuggers and coverage tools use 0 and 1."""


class InstructionHooks:
    """The hooks of this process."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a finalizer may remove a hook while its thread is changing another
        self._codes_by_hook: dict[Hook, Collection[CodeType]] = {}
        """Replaced at each change, because other threads read it without the lock."""
        self._tool_id: int | None = None
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._remove_inherited)

    def set(self, hook: Hook, codes: Collection[CodeType]) -> bool:
        """Set the functions that call `hook`, and remove it if there are none. Returns False if no tool ID is free.

        This also affects calls that are already running. A hook may be called for other hooks' functions too.
        """
        with self._lock:
            if self._tool_id is None and not (codes and self._claim_tool_id()):
                return not codes
            assert self._tool_id is not None
            old_codes = self._codes_by_identity()
            others = {other: used for other, used in self._codes_by_hook.items() if other != hook}
            self._codes_by_hook = {**others, hook: codes} if codes else others
            new_codes = self._codes_by_identity()
            for identity in old_codes.keys() - new_codes.keys():
                sys.monitoring.set_local_events(self._tool_id, old_codes[identity], 0)
            for identity in new_codes.keys() - old_codes.keys():
                sys.monitoring.set_local_events(self._tool_id, new_codes[identity], sys.monitoring.events.INSTRUCTION)
            if not self._codes_by_hook:
                sys.monitoring.register_callback(self._tool_id, sys.monitoring.events.INSTRUCTION, None)
                sys.monitoring.free_tool_id(self._tool_id)
                self._tool_id = None
        return True

    def _codes_by_identity(self) -> dict[int, CodeType]:
        """Return the code objects of all hooks. Equal ones, as from a module that was loaded twice, stay apart."""
        return {id(code): code for codes in self._codes_by_hook.values() for code in codes}

    def _claim_tool_id(self) -> bool:
        self._tool_id = next((tool_id for tool_id in TOOL_IDS if sys.monitoring.get_tool(tool_id) is None), None)
        if self._tool_id is None:
            return False
        sys.monitoring.use_tool_id(self._tool_id, "pyconsul")
        sys.monitoring.register_callback(self._tool_id, sys.monitoring.events.INSTRUCTION, self._call_hooks)
        return True

    def _call_hooks(self, code: CodeType, offset: int) -> None:
        frame = sys._getframe(1)
        for hook in self._codes_by_hook:
            hook(frame, offset)

    def _remove_inherited(self) -> None:
        self._lock = threading.RLock()  # a thread that did not survive the fork may hold the old one
        for hook in self._codes_by_hook:
            self.set(hook, ())


INSTRUCTION_HOOKS = InstructionHooks()

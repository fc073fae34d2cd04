"""Regular expressions that are compiled on first use. Compiling them all at import would slow every start."""

from __future__ import annotations

import re
from typing import Any, cast


def pattern[TextT: (str, bytes)](source: TextT, flags: int = 0) -> re.Pattern[TextT]:
    """Return a lazily compiled pattern for use as a module constant.

    Call its methods directly, because the functions in `re` do not accept it.
    """
    return cast("re.Pattern[TextT]", _LazyPattern(source, flags))


class _LazyPattern:
    def __init__(self, source: str | bytes, flags: int) -> None:
        self.pattern = source
        self._flags = flags

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # introspection, for example by doctest
            raise AttributeError(name)
        attribute = vars(self)[name] = getattr(re.compile(self.pattern, self._flags), name)
        return attribute

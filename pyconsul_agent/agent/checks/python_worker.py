"""Runs a Python check once: `python_worker.py module:function`. The agent executes this file and never imports it.

The function takes no arguments and may be `async`. Its return value determines the check's result:

| returned                        | status                                    | output      |
|---------------------------------|-------------------------------------------|-------------|
| `None`, `True`                  | passing                                   |             |
| `False`                         | critical                                  |             |
| text                            | passing                                   | the text    |
| `(status, text)`                | `"passing"`, `"warning"` or `"critical"`  | the text    |
| an exception                    | critical                                  | its text    |

Anything that the function prints precedes the text in the output. As for a script check, the exit code is 0, 1 or 2.
This module imports nothing from the agent, so it starts quickly and a check cannot access the agent's internals.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Sequence
lazy import asyncio

EXIT_CODES = {"passing": 0, "warning": 1, "critical": 2}


def call_function(target: str) -> object:
    """Call the function named by `module:function`, and return its result."""
    module, _, name = target.partition(":")
    function: object = importlib.import_module(module)
    for part in name.split("."):
        function = getattr(function, part)
    if not callable(function):
        raise TypeError(f"{target} is not a function")
    result: object = function()
    if inspect.isawaitable(result):

        async def whole(awaitable: object = result) -> object:
            return await awaitable  # type: ignore[misc]

        return asyncio.run(whole())
    return result


def to_check_result(result: object) -> tuple[str, str]:
    """Convert a function's return value to (status, output). Raises TypeError for an unsupported value."""
    if result is None or result is True:
        return "passing", ""
    if result is False:
        return "critical", ""
    if isinstance(result, str):
        return "passing", result
    if isinstance(result, tuple) and len(result) == 2 and result[0] in EXIT_CODES:
        return str(result[0]), str(result[1])
    raise TypeError(f"a check must return None, a bool, a string or (status, text), not {result!r:.200}")


def main(arguments: Sequence[str]) -> int:
    """Run the check and return its exit code."""
    try:
        status, output = to_check_result(call_function(arguments[0]))
    except (Exception, SystemExit) as error:  # top-level handler: any error fails the check
        status, output = "critical", f"{type(error).__name__}: {error}"
    sys.stdout.flush()
    sys.stdout.buffer.write(output.encode("utf-8", "replace"))
    sys.stdout.buffer.flush()
    return EXIT_CODES[status]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Bundles the web interface into one script and one style sheet, to avoid about seventy separate requests.

The sources need no build step. Each module becomes a function that returns its exports, and is placed after the modules
that it imports. Only a strict syntax is accepted: `import { … } from "./x.js"`, and `export` before a declaration.
Whole-line comments are removed, so strings must not span lines, and a line with an odd number of backticks is rejected.
The only I/O is reading the source files.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable

from pyconsul_agent.primitives import patterns

FileReader = Callable[[str], str]
"""A callable that returns a file's text, given its path in the web interface's directory."""

_IMPORT_PATTERN = patterns.pattern(r'^import (?:\{([^}]*)\} from )?"(\.[^"]+)";$', re.MULTILINE)
_EXPORT_PATTERN = patterns.pattern(r"^export (?=(?:async )?(?:function|class|const) (\w+))", re.MULTILINE)
_EMPTY_EXPORT = patterns.pattern(r"^export \{\};$", re.MULTILINE)
_ANY_IMPORT_OR_EXPORT = patterns.pattern(r"^(?:import|export)\b.*", re.MULTILINE)
_UNCLOSED_TEMPLATE = patterns.pattern(r"^[^`\n]*`(?:[^`\n]*`[^`\n]*`)*[^`\n]*$", re.MULTILINE)
_LINE_COMMENT = patterns.pattern(r"^[ \t]*//.*\n", re.MULTILINE)
_BLOCK_COMMENT = patterns.pattern(r"^[ \t]*/\*(?>.*?\*/)[ \t]*\n", re.MULTILINE | re.DOTALL)
_STYLE_IMPORT = patterns.pattern(r'^@import "([^"]+)";$', re.MULTILINE)


def bundle_script(entry: str, read: FileReader) -> str:
    r"""Bundle the module `entry` and everything that it imports into one script.

    >>> files = {"a.js": 'import { b as c } from "./b.js";\nc();', "b.js": "export function b() {}"}
    >>> print(bundle_script("a.js", files.__getitem__).rstrip())
    const $0 = (() => {
    function b() {}
    return { b };
    })();
    const $1 = (() => {
    const { b: c } = $0;
    c();
    return {  };
    })();
    """
    parts: list[str] = []
    _add(entry, read, {}, parts, ())
    return "".join(parts)


def _add(path: str, read: FileReader, modules: dict[str, str], parts: list[str], importers: tuple[str, ...]) -> str:
    """Add the module at `path` to `parts` if it is new, and return the variable that holds its exports."""
    if path in modules:
        return modules[path]
    if path in importers:
        raise ValueError(f"circular import between modules: {' -> '.join((*importers, path))}")

    def imported(match: re.Match[str]) -> str:
        other = _add(
            posixpath.normpath(posixpath.join(posixpath.dirname(path), match[2])), read, modules, parts, import_chain
        )
        bindings = (match[1] or "").replace(" as ", ": ")
        return f"const {{{bindings}}} = {other};"

    import_chain = (*importers, path)
    text = _IMPORT_PATTERN.sub(imported, _without_comments(read(path)))
    names = _EXPORT_PATTERN.findall(text)
    text = _EMPTY_EXPORT.sub("", _EXPORT_PATTERN.sub("", text)).strip()
    if other := _ANY_IMPORT_OR_EXPORT.search(text) or _UNCLOSED_TEMPLATE.search(text):
        raise ValueError(f"{path}: cannot bundle unsupported syntax: {other[0]}")
    variable = modules[path] = f"${len(modules)}"
    parts.append(f"const {variable} = (() => {{\n{text}\nreturn {{ {', '.join(names)} }};\n}})();\n")
    return variable


def _without_comments(text: str) -> str:
    r"""Remove the comments that have their lines to themselves.

    >>> _without_comments("/** @type {any} */ (a).b();\n/** Gone. */\n")
    '/** @type {any} */ (a).b();\n'
    """
    return _LINE_COMMENT.sub("", _BLOCK_COMMENT.sub("", text))


def bundle_styles(entry: str, read: FileReader) -> str:
    r"""Return the style sheet `entry` with its imports inlined.

    >>> bundle_styles("a.css", {"a.css": '@import "b.css";\n', "b.css": "a { top: 0 }\n"}.__getitem__)
    'a { top: 0 }\n\n'
    """
    directory = posixpath.dirname(entry)
    text = _BLOCK_COMMENT.sub("", read(entry))
    return _STYLE_IMPORT.sub(lambda match: bundle_styles(posixpath.join(directory, match[1]), read), text)

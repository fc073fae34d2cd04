"""Bundles the web interface into one script and one style sheet, to avoid about seventy separate requests.

The sources need no build step. Each module becomes a function that returns its exports, and is placed after the modules
that it imports. Only a strict syntax is accepted: `import { … } from "./x.js"`, and `export` before a declaration.
Whole-line comments, type annotations and indentation are stripped, so strings must not span lines, and a line with an
odd number of backticks is rejected. The only I/O is reading the source files.

Exports become variables of the whole script, so most imports need no code. An export must therefore not have the name
of one of the browser's globals, which it would hide from all modules.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable

from pyconsul_agent import patterns

FileReader = Callable[[str], str]
"""A callable that returns a file's text, given its path in the web interface's directory."""
Exports = dict[str, str]
"""The script's variable for each name that a module exports. They differ if an earlier module exports that name too."""

_IMPORT_PATTERN = patterns.pattern(r'^import (?:\{([^}]*)\} from )?"(\.[^"]+)";$', re.MULTILINE)
_EXPORT_PATTERN = patterns.pattern(r"^export (?=(?:async )?(?:function|class|const) (\w+))", re.MULTILINE)
_EMPTY_EXPORT = patterns.pattern(r"^export \{\};$", re.MULTILINE)
_ANY_IMPORT_OR_EXPORT = patterns.pattern(r"^(?:import|export)\b.*", re.MULTILINE)
_UNCLOSED_TEMPLATE = patterns.pattern(r"^[^`\n]*`(?:[^`\n]*`[^`\n]*`)*[^`\n]*$", re.MULTILINE)
_LINE_COMMENT = patterns.pattern(r"^[ \t]*//.*\n", re.MULTILINE)
_BLOCK_COMMENT = patterns.pattern(r"^[ \t]*/\*.*?\*/[ \t]*\n", re.MULTILINE | re.DOTALL)
_TYPE_ANNOTATION = patterns.pattern(r"/\*\* @type \{.*?\} \*/ ?")
_INDENTATION_PATTERN = patterns.pattern(r"^\s+", re.MULTILINE)
"""Matches indentation and blank lines."""
_STYLE_IMPORT = patterns.pattern(r'^@import "([^"]+)";$', re.MULTILINE)


def bundle_script(entry: str, read: FileReader) -> str:
    r"""Bundle the module `entry` and everything that it imports into one script.

    >>> files = {"a.js": 'import { b as c } from "./b.js";\nc();', "b.js": "export function b() {}"}
    >>> print(bundle_script("a.js", files.__getitem__).rstrip())
    const {b} = (() => {
    function b() {}
    return {b};
    })();
    const {} = (() => {
    const c=b;c();
    return {};
    })();
    """
    parts: list[str] = []
    _add(entry, read, {}, parts, ())
    return "".join(parts)


def _add(
    path: str, read: FileReader, modules: dict[str, Exports], parts: list[str], importers: tuple[str, ...]
) -> Exports:
    """Add the module at `path` to `parts` if it is new, and return its exports."""
    if path in modules:
        return modules[path]
    if path in importers:
        raise ValueError(f"circular import between modules: {' -> '.join((*importers, path))}")

    def imported(match: re.Match[str]) -> str:
        other = _add(
            posixpath.normpath(posixpath.join(posixpath.dirname(path), match[2])), read, modules, parts, import_chain
        )
        return _declare_aliases(match[1] or "", other)

    import_chain = (*importers, path)
    text = _IMPORT_PATTERN.sub(imported, _without_comments(read(path)))
    names = _EXPORT_PATTERN.findall(text)
    text = _EMPTY_EXPORT.sub("", _EXPORT_PATTERN.sub("", text)).strip()
    if other := _ANY_IMPORT_OR_EXPORT.search(text) or _UNCLOSED_TEMPLATE.search(text):
        raise ValueError(f"{path}: cannot bundle unsupported syntax: {other[0]}")
    text = _INDENTATION_PATTERN.sub("", _TYPE_ANNOTATION.sub("", text))
    text = "".join(map(_strip_needless_newline, text.splitlines(keepends=True)))
    taken_names = {name for exports in modules.values() for name in exports}
    exports = {name: f"{name}${len(modules)}" if name in taken_names else name for name in names}
    modules[path] = exports
    variables = ",".join(name if name == variable else f"{name}:{variable}" for name, variable in exports.items())
    parts.append(f"const {{{variables}}} = (() => {{\n{text}\nreturn {{{','.join(names)}}};\n}})();\n")
    return exports


def _declare_aliases(imports: str, exports: Exports) -> str:
    """Declare those names of an import list, such as `a, b as c`, that differ from their variables."""
    specifiers = [specifier.split() for specifier in imports.split(",") if specifier.strip()]
    variables = {words[-1]: exports[words[0]] for words in specifiers}
    return "".join(f"const {name}={variable};" for name, variable in variables.items() if name != variable)


def _strip_needless_newline(line: str) -> str:
    """Remove the line break after a separator or an opening bracket, unless it might terminate a comment."""
    return line[:-1] if line.endswith((",\n", "(\n", "[\n", "{\n", ";\n")) and "//" not in line else line


def _without_comments(text: str) -> str:
    return _LINE_COMMENT.sub("", _BLOCK_COMMENT.sub("", text))


def bundle_styles(entry: str, read: FileReader) -> str:
    r"""Return the style sheet `entry` with its imports inlined.

    >>> bundle_styles("a.css", {"a.css": '@import "b.css";\n', "b.css": "a { top: 0 }\n"}.__getitem__)
    'a { top: 0 }\n\n'
    """
    directory = posixpath.dirname(entry)
    text = _INDENTATION_PATTERN.sub("", _BLOCK_COMMENT.sub("", read(entry)))
    return _STYLE_IMPORT.sub(lambda match: bundle_styles(posixpath.join(directory, match[1]), read), text)

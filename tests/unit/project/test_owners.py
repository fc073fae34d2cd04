"""Each mechanism has one module that owns it. These tests find code that goes around the owner."""

import ast
import functools
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[3] / "pyconsul_agent"
ERROR_NAMES = {"error", "exc", "cause", "failure", "refusal", "outcome"}
TEXT_SEARCHES = {"startswith", "endswith", "find", "index", "count"}
MESSAGE_NAMES = {"reason", "message", "detail", "problem", "refusal"}
PATTERN_SEARCHES = {"search", "match", "fullmatch", "findall"}


def is_error_text(node):
    """Return whether an expression is `str(error)`, possibly followed by method calls such as `.lower()`."""
    if not isinstance(node, ast.Call):
        return False
    if isinstance(node.func, ast.Attribute):
        return is_error_text(node.func.value)
    if not (isinstance(node.func, ast.Name) and node.func.id in ("str", "repr") and node.args):
        return False
    name = getattr(node.args[0], "id", None) or getattr(node.args[0], "attr", "")
    return name.lstrip("_") in ERROR_NAMES or name.endswith("_error")


def is_phrase_in_message(phrase, message):
    """Return whether `phrase in message` searches a variable that holds a message for a literal or a constant."""
    is_phrase = isinstance(phrase, ast.Constant) and isinstance(phrase.value, str) and " " in phrase.value
    name = getattr(message, "id", None) or getattr(message, "attr", "")
    return (is_phrase or getattr(phrase, "id", "").isupper()) and name in MESSAGE_NAMES


def is_fixed_text(node):
    return isinstance(node, ast.Constant | ast.JoinedStr | ast.Call) or getattr(node, "id", "").isupper()


def matches_error_text(node):
    """Comparing two messages to avoid a repeated log line is allowed, because it assigns them no meaning."""
    if isinstance(node, ast.Compare):
        left, operator, right = node.left, node.ops[0], node.comparators[0]
        if isinstance(operator, ast.In | ast.NotIn):
            return is_error_text(right) or is_error_text(left) or is_phrase_in_message(left, right)
        return any(
            is_error_text(a) and is_fixed_text(b) and not is_error_text(b) for a, b in ((left, right), (right, left))
        )
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        if node.func.attr in TEXT_SEARCHES:
            return is_error_text(node.func.value)
        return node.func.attr in PATTERN_SEARCHES and any(map(is_error_text, node.args))
    return False


def reads_capability_tag(node):
    """Other modules may announce or hide a tag, but not look it up."""

    def is_tag(key):
        is_literal = isinstance(key, ast.Constant) and key.value == "pyconsul"
        return is_literal or getattr(key, "id", "") == "RELEASE_TAG"

    def is_tags(mapping):
        return ast.unparse(mapping).endswith("tags")

    if isinstance(node, ast.Compare):
        return is_tag(node.left) and is_tags(node.comparators[0])
    if isinstance(node, ast.Subscript):
        return isinstance(node.ctx, ast.Load) and is_tag(node.slice) and is_tags(node.value)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        return bool(node.args) and is_tag(node.args[0]) and is_tags(node.func.value)
    return False


def uses_raw_metadata(node):
    if isinstance(node, ast.Call):
        return getattr(node.func, "id", "") == "SystemMetadataRequest"
    return isinstance(node, ast.Attribute) and node.attr == "system_metadata"


RULES = {
    matches_error_text: ("error_codes.py", "sim/"),
    reads_capability_tag: ("capabilities.py",),
    uses_raw_metadata: ("server/metadata.py", "state/", "fsm/"),
}
"""Each rule, with the paths that own its mechanism."""


@functools.cache
def find_violations():
    locations = {rule: [] for rule in RULES}
    for path in sorted(PACKAGE.rglob("*.py")):
        name = path.relative_to(PACKAGE).as_posix()
        rules = [rule for rule, owners in RULES.items() if not name.startswith(owners)]
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare | ast.Call | ast.Subscript | ast.Attribute):
                for rule in rules:
                    if rule(node):
                        locations[rule].append(f"{name}:{node.lineno}")
    return locations


def test_error_text_is_matched_only_in_error_codes_module():
    assert find_violations()[matches_error_text] == [], "catch a class from errors.py, or use error_codes.has_code"


def test_capability_tags_are_read_only_in_capabilities_module():
    assert find_violations()[reads_capability_tag] == [], "use capabilities.supports"


def test_only_metadata_tables_access_system_metadata():
    assert find_violations()[uses_raw_metadata] == [], "declare a table in server/metadata_tables.py"


@pytest.mark.parametrize(
    ("rule", "source", "is_violation"),
    [
        (matches_error_text, '"no leader" in str(error).lower()', True),
        (matches_error_text, "str(self._last_error) == NO_LEADER", True),
        (matches_error_text, 'str(error).endswith("timeout")', True),
        (matches_error_text, "re.search(PATTERN, str(error))", True),
        (matches_error_text, "str(error) != logged", False),
        (matches_error_text, '"Permission denied" in reason', True),
        (matches_error_text, "UNKNOWN_CA in failure.message", True),
        (reads_capability_tag, "RELEASE_TAG not in member.tags", True),
        (reads_capability_tag, 'tags.get("pyconsul", "")', True),
        (reads_capability_tag, "tags[RELEASE_TAG] = announced", False),
        (uses_raw_metadata, 'SystemMetadataRequest(op="delete")', True),
        (uses_raw_metadata, "store.tables.system_metadata.scan(prefix)", True),
    ],
)
def test_ownership_rules_detect_violations(rule, source, is_violation):
    assert any(map(rule, ast.walk(ast.parse(source)))) == is_violation

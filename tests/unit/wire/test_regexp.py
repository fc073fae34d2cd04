"""Expressions of strangers: what is taken is searched soon, what is not is refused in words."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.wire.go.regexp import BadRegexp, Budget, Regexp, compile_regexp


@pytest.mark.parametrize(
    ("expression", "text", "found"),
    [
        ("^web", "web-1", True),
        ("^web$", "web-1", False),
        ("a|b", "xb", True),
        ("^v[0-9]+", "v12", True),
        (r"v1\z", "v1", True),
        ("v1$", "v1\n", False),
        ("(?m)v1$", "v1\nv2", True),
        (r"v1\$[$]", "v1$$", True),
        ("(?i)WEB", "web", True),
        ("", "anything", True),
        ("^(web|api)(-[a-z0-9]+)*$", "api-eu-1", True),
        (r"^(\d{1,3}\.){3}\d{1,3}$", "10.0.0.1", True),
        (r"^[\pL\pN_-]{1,63}$", "größe-1", True),
        ("^[[:alpha:]]+$", "größe", False),
        ("(?i)É", "é", True),
        (r"\Q\C+\E", r"\C+", True),
        (r"\\C", r"\C", True),
        ("^a..b$", "a\udcff\udcfeb", True),
        (r"\x{fffd}", "\ud800", True),
        ("(a+)+$", "a" * 100 + "!", False),
    ],
)
def test_matches_agree_with_go(expression, text, found):
    assert (compile_regexp(expression).matches(text)) is found


@pytest.mark.parametrize(
    ("expression", "words"),
    [
        ("[", "error parsing regexp: missing closing ]: `[`"),
        ("(", "error parsing regexp: missing closing ): `(`"),
        ("a**", "error parsing regexp: invalid nested repetition operator: `**`"),
        (r"a\C", r"error parsing regexp: invalid escape sequence: `\C`"),
        ("a\udcff", "error parsing regexp: invalid UTF-8"),
        ("a{1001}", "error parsing regexp: invalid repeat count: `{1001}`"),
        ("a{0,1000}" * 5, "expression too large"),
        ("(?:(?:a{0,10}){0,10}){0,10}" * 5, "expression too large"),
        ("(?:aaaaa)(?i){1000}", "expression too large"),
        (r"\pL{200}", "expression too large"),
        ("(?=a)", "error parsing regexp: invalid or unsupported Perl syntax: `(?=`"),
        ("a)", "error parsing regexp: unexpected ): `a)`"),
        ("+?", "error parsing regexp: missing argument to repetition operator: `+?`"),
        ("a{3,2}?", "error parsing regexp: invalid repeat count: `{3,2}?`"),
        ("a\\", "error parsing regexp: trailing backslash at end of expression: ``"),
        (r"a\q", r"error parsing regexp: invalid escape sequence: `\q`"),
        ("[z-a]", "error parsing regexp: invalid character class range: `z-a`"),
        (r"(a)\1", r"invalid escape sequence: `\1`"),
        ("a" * 5000, "longer than 4096 characters"),
    ],
)
def test_invalid_or_oversized_regex_is_rejected(expression, words, capfd):
    with pytest.raises(BadRegexp) as exc_info:
        compile_regexp(expression)
    assert words in str(exc_info.value)
    assert capfd.readouterr().err == ""


def test_search_cost_depends_on_text_and_regex_size():
    assert not compile_regexp("needle").matches("a" * 1_000_000)
    for costly in ("a[ab]{999}c", "a" * 1000 + "b"):
        with pytest.raises(BadRegexp, match="could take too long"):
            compile_regexp(costly).matches("a" * 10_000)
    budget, word = Budget(1500), compile_regexp("x")
    assert not word.matches("a" * 400, budget)
    with pytest.raises(BadRegexp, match="could take too long"):
        word.matches("a" * 400, budget)


def test_groups_preserve_original_text():
    expression = compile_regexp("(é.)-(x)?(.*)", groups=True)
    assert expression.groups("_é\udcff-ü") == ("é\udcff-ü", "é\udcff", "", "ü")
    assert expression.groups("other") == ()


@given(st.text(max_size=40), st.text(max_size=200))
def test_fuzzed_regex_raises_only_bad_regexp(expression, text):
    try:
        compiled = compile_regexp(expression)
        assert isinstance(compiled, Regexp)
        compiled.matches(text)
        compiled.groups(text)
    except BadRegexp:
        return

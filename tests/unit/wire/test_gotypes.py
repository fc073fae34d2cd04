"""Durations as Go's time.ParseDuration reads them, wherever they come from."""

import pytest

from pyconsul_agent.wire.go.gotypes import DURATION_MAX, format_duration, parse_duration

S = 1_000_000_000
HOUR = 3600 * S


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("-0", 0),
        ("1h30m", HOUR * 3 // 2),
        ("-1.5s", -S * 3 // 2),
        ("+30m", HOUR // 2),
        (".5h", HOUR // 2),
        ("5.s", 5 * S),
        ("1ns2us3µs4μs5ms", 5_009_001),  # both letters that look like a small m
        ("0.33333333333333333333h", 20 * 60 * S),  # in floating point; exact arithmetic is a nanosecond short
        ("1.00000000000000000000000000000009s", S),
        ("0." + "0" * 400 + "1h", 0),
        ("0" * 5000 + "7s", 7 * S),
        (f"{DURATION_MAX}ns", DURATION_MAX),
        ("1m" * 10_000, 10_000 * 60 * S),
    ],
)
def test_valid_go_durations_are_parsed(text, nanoseconds):
    assert parse_duration(text) == nanoseconds


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", 'time: invalid duration ""'),
        ("-", 'time: invalid duration "-"'),
        ("x", 'time: invalid duration "x"'),
        (".s", 'time: invalid duration ".s"'),
        ("1s 5m", 'time: unknown unit "s " in duration "1s 5m"'),
        ("20", 'time: missing unit in duration "20"'),
        ("1h5", 'time: missing unit in duration "1h5"'),
        ("1d", 'time: unknown unit "d" in duration "1d"'),
        ("1S", 'time: unknown unit "S" in duration "1S"'),
        ("٣s", 'time: invalid duration "٣s"'),
        (f"{DURATION_MAX + 1}ns", f'time: invalid duration "{DURATION_MAX + 1}ns"'),
        ("9" * 5000 + "s", f'time: invalid duration "{"9" * 5000}s"'),
        ("2562047h48m", 'time: invalid duration "2562047h48m"'),
    ],
)
def test_invalid_go_durations_are_rejected(text, problem):
    with pytest.raises(ValueError) as exc_info:
        parse_duration(text)
    assert str(exc_info.value) == problem


@pytest.mark.parametrize("value", [1, 999, 1_500, 20_000_000, S, 90 * S, 25 * HOUR + 1, -HOUR])
def test_formatted_durations_round_trip(value):
    assert parse_duration(format_duration(value)) == value

"""The example check itself: pattern order, the DNS decoder, what counts as a failure."""

import contextlib

from hypothesis import given
from hypothesis import strategies as st

from scripts.lib.example import dig as dns_query
from scripts.lib.example.backend import Ports
from scripts.lib.example.console import banner, info, missing
from scripts.lib.example.probe import Report


def test_patterns_match_in_order_across_unrelated_lines():
    assert missing(["a", "x", "b"], ["^a$", "^b$"]) == ""


def test_out_of_order_line_counts_as_missing():
    assert "only earlier" in missing(["b", "a"], ["^a$", "^b$"])


def test_absent_line_counts_as_missing():
    assert "nowhere" in missing(["a"], ["^a$", "^b$"])


def test_group_matches_in_any_order_before_next_pattern():
    assert missing(["b", "a", "c"], [("^a$", "^b$"), "^c$"]) == ""
    assert missing(["b", "c", "a"], [("^a$", "^b$"), "^c$"]) != ""


def test_line_matches_at_most_one_pattern_per_group():
    assert missing(["peer 1"], [("peer", r"peer \d")]) != ""
    assert missing(["peer 1", "peer 2"], [("peer", r"peer \d")]) == ""


def test_log_line_must_match_classic_format():
    assert missing(["    2026/11/23 01:02:56 [INFO] raft: x"], [info("raft: x")]) == ""
    assert missing(["2026/11/23 01:02:56 [INFO] raft: x"], [info("raft: x")]) != ""
    assert missing(["    2026/11/23 01:02:56 [INFO] raft: x (k=v)"], [info("raft: x")]) != ""


def test_banner_pattern_matches_classic_banner():
    from pyconsul_agent.config.banner import banner as screen
    from pyconsul_agent.config.options import Options
    from pyconsul_agent.primitives.record import replace

    options = Options(node_name="n1", datacenter="dc1", server=True, bootstrap=True, log_format="classic")
    resolved = replace(options.resolved, client=("127.0.0.1",), advertise="127.0.0.1")
    lines = screen(replace(options, resolved=resolved), node_id="", encrypted=False).split("\n")
    assert missing(lines, banner("n1", server=True, bootstrap=True, ports=Ports())) == ""
    assert missing(lines, banner("n1", server=True, bootstrap=False, ports=Ports())) != ""


def test_dns_answer_is_decoded_in_dig_format():
    packet = bytes.fromhex(
        "abcd8500000100010000000001"[:24]
        + "056e6f646531046e6f646506636f6e73756c0000010001"
        + "c00c00010001000000000004ac110002"
    )
    answer = dns_query.decode(packet)
    assert (answer.status, answer.flags) == ("NOERROR", {"qr", "aa", "rd"})
    assert answer.answers == [dns_query.Record("node1.node.consul.", "A", 0, "172.17.0.2")]
    assert answer.data() == ["172.17.0.2"]


def test_dns_status_is_shown_by_name():
    assert dns_query.decode(bytes.fromhex("abcd85030000000000000000")).status == "NXDOMAIN"


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_value_error(data):
    with contextlib.suppress(ValueError):
        dns_query.decode(data)


def test_failed_step_sets_exit_code(capsys):
    report = Report(color=False)
    assert report.step("1 good", lambda: None)

    def bad() -> None:
        raise AssertionError("because")

    assert not report.step("2 bad", bad)
    assert report.summary() == 1
    text = capsys.readouterr().out
    assert "held       1 good" in text
    assert "NOT HELD   2 bad\n           because" in text
    assert "1 held, 1 NOT HELD" in text

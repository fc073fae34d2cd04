"""Expectations of HTTP checks against a web server in virtual time, and the ways to write them."""

import gzip
import json

import pytest

from pyconsul_agent.agent.containers.description import container_services
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.config.sources import parse_file
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.checks import CheckType, Expectation
from pyconsul_agent.wire.expectations import (
    BODY_BYTES_MAX,
    REGEX_WIDTH_MAX,
    expectation_problem,
    new_expectation_problem,
)
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.support.checks import WebServer, outcome
from tests.support.docker_engine import container
from tests.support.loops import run_sim
from tests.unit.app.unsupported_support import make_options

URL = "http://10.0.0.2/"
DOCUMENT = b'{"status": "UP", "db": {"ok": true, "lag": 0}, "a.b": {"c": null}, "disks": [{"free": 1.0}]}'
EXPECTATIONS = {"Status": [200, 401], "Body": r"^\w+$", "JSON": {"db.ok": True, "Status": "UP"}}
READ = Expectation(status=(200, 401), body=r"^\w+$", json={"db.ok": True, "Status": "UP"})


def run_check(expect, body=b"", status=200, head=b""):
    """The status of a check, and the lines of its output before the usual one."""

    async def scenario(world):
        server = WebServer({"/": b"HTTP/1.1 %d X\r\n%s\r\n%s" % (status, head, body)})
        await server.start(make_env(world, world.host("10.0.0.2")), "10.0.0.2", 80)
        check = decode(CheckType, {"HTTP": URL, "Expect": expect})
        result = await outcome(make_env(world, world.host("10.0.0.1")), check)
        await server.stop()
        return result

    result = run_sim(1, scenario)
    failures, standard_prefix, _ = result.output.partition(f"HTTP GET {URL}: {status} X Output: ")
    assert standard_prefix
    return result.status, *failures.splitlines()


def test_only_listed_status_codes_pass():
    assert run_check({"Status": [200, 401]}, status=401) == ("passing",)
    assert run_check({"Status": [200, 401]}, status=204) == ("critical", "Expect.Status: wanted 200 or 401, got 204")
    assert run_check({"Status": [200]}, status=429) == ("critical", "Expect.Status: wanted 200, got 429")


def test_status_accepts_code_or_list_only():
    assert run_check({"Status": 401}, status=401) == ("passing",)
    with pytest.raises(ValueError, match="takes a status code or a list"):
        decode(Expectation, {"Status": "2xx"})


def test_unmet_redirect_status_hints_at_disable_redirects():
    assert run_check({"Status": [302]})[1].endswith("redirects are followed unless the check has disable_redirects")


def test_costliest_allowed_regex_passes_on_largest_body():
    def problem(count):
        return new_expectation_problem(CheckType(http=URL, expect=Expectation(body=f"<[^<]{{1,{count}}}")))

    max_count = max(count for count in range(REGEX_WIDTH_MAX - 8, REGEX_WIDTH_MAX + 1) if not problem(count))
    assert "too costly" in problem(max_count + 1)
    assert run_check({"Body": f"<[^<]{{1,{max_count}}}"}, b"<b" + b"\xff" * BODY_BYTES_MAX) == ("passing",)


def test_default_status_rules_apply_without_list():
    assert [run_check({"Body": "up"}, b"up", status) for status in (201, 429, 500)] == [
        ("passing",), ("warning",), ("critical",),
    ]  # fmt: skip


def test_failed_expectation_shows_wanted_and_actual_value():
    expected_json = {"status": "DOWN", "db.ok": 1, "db.lag": False, "db": "x", "disks.1.free": 1, "none": None}
    assert run_check({"Body": "ready", "JSON": expected_json}, DOCUMENT) == (
        "critical",
        f'Expect.Body: wanted a match for "ready", got none in {len(DOCUMENT)} bytes',
        'Expect.JSON: wanted "db" to be "x", got an object',
        'Expect.JSON: wanted "db.lag" to be false, got 0',
        'Expect.JSON: wanted "db.ok" to be 1, got true',
        'Expect.JSON: wanted "disks.1.free" to be 1, got nothing',
        'Expect.JSON: wanted "none" to be null, got nothing',
        'Expect.JSON: wanted "status" to be "DOWN", got "UP"',
    )


def test_json_paths_support_dotted_keys_and_array_indexes():
    assert run_check({"JSON": {"status": "UP", "db.ok": True, "a.b.c": None, "disks.0.free": 1}}, DOCUMENT) == (
        "passing",
    )


@pytest.mark.parametrize(
    ("body", "head"),
    [
        ('{"é": 1}'.encode("utf-8-sig"), b""),
        ('{"é": 1}'.encode("utf-16"), b""),
        ('{"é": 1}'.encode("latin-1"), b"Content-Type: text/plain; charset=ISO-8859-1\r\n"),
        (gzip.compress('{"é": 1}'.encode(), mtime=0), b"Content-Encoding: gzip\r\n"),
    ],
)
def test_body_is_decoded_by_charset(body, head):
    assert run_check({"Body": '^{"é"', "JSON": {"é": 1}}, body, head=head) == ("passing",)


@pytest.mark.parametrize("body", [b"", b"<html>", b"[" * 100_000, b'{"a": 1} more', b"9" * 5000])
def test_non_json_body_is_shown_truncated(body):
    status, line = run_check({"JSON": {"a": 1}}, body)
    assert (status, line[:30]) == ("critical", "Expect.JSON: wanted JSON, got ")
    assert len(line) < 120


def test_only_start_of_long_body_is_evaluated():
    body, sizes = b"up" + b"a" * BODY_BYTES_MAX + b"z", f"{BODY_BYTES_MAX} of {BODY_BYTES_MAX + 3}"
    assert run_check({"Body": "^up"}, body) == ("passing",)
    for pattern in ("z", "a$"):
        failure = f'Expect.Body: wanted a match for "{pattern}", got none in the first {sizes} bytes'
        assert run_check({"Body": pattern}, body) == ("critical", failure)
    assert run_check({"JSON": {"a": 1}}, body)[1].startswith(f"Expect.JSON: wanted at most {BODY_BYTES_MAX} bytes")


def test_truncated_body_fails_expectations():
    failure = "Expect.Body: wanted a complete body, got unexpected EOF"
    assert run_check({"Body": "up"}, b"up", head=b"Content-Length: 9\r\n") == ("critical", failure)


def test_regex_search_time_is_bounded():
    assert run_check({"Body": "(a+)+b"}, b"a" * 100_000)[1].startswith("Expect.Body: wanted a match")
    assert run_check({"Body": "[ab]{900}c"}, b"a" * 100_000)[1].endswith("simplify the regular expression")


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"HTTP": "", "TCP": "a:1", "Expect": {"Status": [200]}}, "Expect is only supported for HTTP checks"),
        ({"Expect": {"Status": [20]}}, "codes from 100 to 999"),
        ({"Expect": {"Body": "(?<=a)b"}}, "Expect.Body: error parsing regexp"),
        ({"Expect": {"Body": "a"}, "Method": "HEAD"}, "need a body"),
        ({"Expect": {"JSON": {"db": {"ok": True}}}}, 'Expect.JSON: "db" must be a string'),
        ({"Expect": {"JSON": {"n": 1 << 70}}}, "a 64-bit number"),
        ({"Expect": {"JSON": {"": 1}}}, "paths of 1 to 256 characters"),
    ],
)
def test_unsatisfiable_expectation_is_rejected(fields, problem):
    assert problem in expectation_problem(decode(CheckType, {"HTTP": URL, **fields}))


def parse_options(text):
    return make_options(**parse_file("a.hcl", text, "hcl")[0])


def test_config_file_expectations_are_parsed_and_validated():
    expect = r'expect { status = [200, 401], body = "^\\w+$", json { "db.ok" = true, Status = "UP" } }'
    check = f'check {{ name = "c", http = "{URL}", interval = "1s", {expect} }}'
    assert parse_options(check).checks[0].expect == READ
    invalid_check = check.replace("^", "(")
    for text in (invalid_check, f'service {{ name = "web", {invalid_check} }}'):
        with pytest.raises(ConfigError, match=r"Expect\.Body: error parsing regexp: missing closing \)"):
            parse_options(text)
    with pytest.raises(ConfigError, match=r"expect\.stauts"):
        parse_options(check.replace("status", "stauts"))


def test_check_expect_label_sets_expected_http_response():
    def check_of(**labels):
        inspection = container("web.0", ports={"80/tcp": 8000}, labels=labels)
        return container_services(inspection, "published", node="n1", address="10.0.0.1")[0].checks[0]

    assert check_of(SERVICE_CHECK_HTTP="/", SERVICE_CHECK_EXPECT=json.dumps(EXPECTATIONS)).expect == READ
    with pytest.raises(ValueError, match="SERVICE_CHECK_EXPECT: json: unknown field"):
        check_of(SERVICE_CHECK_HTTP="/", SERVICE_CHECK_EXPECT='{"Code": 1}')
    with pytest.raises(ValueError, match="SERVICE_CHECK_EXPECT needs"):
        check_of(SERVICE_CHECK_TTL="1s", SERVICE_CHECK_EXPECT="{}")


def test_client_omits_empty_expectations():
    check = Check.http(URL, expect_status=[200, 401], expect_body=READ.body, expect_json=READ.json)
    assert json.loads(json.dumps(check.definition))["Expect"] == EXPECTATIONS
    assert "Expect" not in Check.http(URL).definition

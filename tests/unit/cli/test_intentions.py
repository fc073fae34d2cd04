"""The recorded `intention` runs, against a small server that keeps intentions as the agent does."""

import io
import json
import time
from urllib.parse import parse_qs, urlsplit

import pytest

from pyconsul_agent.cli.commands.intentions import FILE_BYTES_MAX
from pyconsul_agent.cli.main import main
from tests.unit.cli.golden_support import CLOSED, assert_same, case, recorded_runs, replay, server

PATH = "/v1/connect/intentions"
ID = "f34f7d4f-367d-e729-0f97-2ea6db02867d"
CREATED_AT = "2026-11-22T22:23:43.5Z"


@pytest.fixture
def in_utc(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def row(source, destination, action, **fields):
    names = {"SourceNS": "default", "SourceName": source, "DestinationNS": "default", "DestinationName": destination}
    return {"ID": ID, **names, "Action": action, "Precedence": 9, "CreatedAt": CREATED_AT, **fields}


@pytest.mark.parametrize("run", [p for p in recorded_runs("intention") if p.values[0]["setup"].startswith("cluster")])
def test_output_matches_recording_without_connect(run):
    disabled = b"Connect must be enabled in order to use this endpoint"
    with server(lambda *_: (500, disabled)) as address:
        assert_same(run, replay(run, address), address)


def answer(method, target, body, headers):
    url = urlsplit(target)
    query = {key: values[0] for key, values in parse_qs(url.query).items()}
    if url.path == PATH and method == "POST":
        return (200, {"ID": ID}) if b'"web"' not in body else (500, b'Sources[2] defines "web" more than once')
    if url.path == f"{PATH}/exact" and method == "GET":
        exists = (query["source"], query["destination"]) == ("web", "db")
        return (200, row("web", "db", "deny")) if exists else (404, b"Intention not found")
    if url.path == f"{PATH}/check":
        return 200, {"Allowed": query["source"] == "a"}
    if url.path == f"{PATH}/match":
        rows = [row("api", "db", "deny"), row("web", "db", "deny")]
        return 200, {query["name"]: rows[1:] if query["by"] == "source" else rows}
    return 200, True


NAMES = [
    "acl-intention-create-deny", "acl-intention-create-exists", "acl-intention-create-replace", "acl-intention-get",
    "acl-intention-get-missing", "intention-check-denied", "acl-intention-check-allowed", "acl-intention-match",
    "acl-intention-match-source", "acl-intention-delete", "acl-intention-delete-missing",
]  # fmt: skip


@pytest.mark.parametrize("name", NAMES)
def test_output_matches_recording_with_connect(name, in_utc):
    with server(answer) as address:
        assert_same(case("intention", name), replay(case("intention", name), address), address)


def test_list_prints_table_or_empty_notice():
    with server(lambda *_: (200, [row("a", "b", "allow"), row("*", "b", "", Permissions=[{}])])) as address:
        code, out, err = replay({"argv": ["consul", "intention", "list"]}, address)
    assert (code, err) == (0, "")
    first, second, third = out.splitlines()
    assert first.split() == ["ID", "Source", "Action", "Destination", "Precedence"]
    assert second == f"{ID}  a       allow   b            9"
    assert third == f"{ID}  *               b            9"
    with server(lambda *_: (200, [])) as address:
        run = case("intention", "denied-intention-list")
        assert_same(run, replay(run, address), address)


def test_create_sends_parsed_file(tmp_path):
    requests = []

    def keep(method, target, body, headers):
        requests.append((method, target, json.loads(body)))
        return 200, {"ID": ID}

    path = tmp_path / "ixn.json"
    path.write_text('{"sourcename": "f1", "DestinationName": "team/f2", "Action": "allow", "Unknown": 1, "Meta": null}')
    with server(keep) as address:
        result = replay({"argv": ["consul", "intention", "create", "-file", str(path)]}, address)
        pair = replay({"argv": ["consul", "intention", "create", "-meta=a=b", "ns/web", "db"]}, address)
    assert result == (0, "Created: f1 => team/f2 (allow)\n", "")
    assert pair == (0, "Created: ns/web => db (allow)\n", "")
    assert requests == [
        ("POST", PATH, {"SourceName": "f1", "DestinationName": "team/f2", "Action": "allow"}),
        ("POST", PATH, {"SourceType": "consul", "Action": "allow", "SourceName": "web", "SourceNS": "ns",
                        "DestinationName": "db", "Meta": {"a": "b"}}),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (None, "open {path}: no such file or directory"),
        (b"", "{path} does not contain a JSON object"),
        (b"[1]", "{path} does not contain a JSON object"),
        (b'{"SourceName": 1}', "SourceName in {path} is not a string"),
        (b"\xff{}", ""),
        (b'{"SourceName": "' + b"a" * FILE_BYTES_MAX + b'"}', ""),
        (b'{"Meta":' * 100_000, ""),
    ],
    ids=["absent", "empty", "list", "number", "bytes", "huge", "deep"],
)
def test_invalid_file_is_rejected(tmp_path, content, text):
    path = tmp_path / "ixn.json"
    if content is not None:
        path.write_bytes(content)
    code, out, err = replay({"argv": ["consul", "intention", "create", "-file", str(path)]}, CLOSED)
    assert (code, out) == (1, "")
    assert err.startswith("Error: " + text.format(path=path))
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["create", "web"], 1, "Error: Must specify two arguments: source and destination"),
        (["create", "a/b/c", "db"], 1, "Error: Invalid intention source: target can contain at most one '/'"),
        (["create", "c", "a/b/c"], 1, "Error: Invalid intention destination: target can contain at most one '/'"),
        (["get"], 1, "command requires exactly 1 or 2 arguments"),
        (["delete", "a", "b", "c"], 1, "command requires exactly 1 or 2 arguments"),
        (["check", "a"], 2, "Error: command requires exactly two arguments: src and dst"),
        (["match", "-source", "-destination", "a"], 1, "Error: only one of -source or -destination may be specified"),
    ],
)
def test_usage_errors_give_expected_message_and_exit_code(words, code, text):
    assert replay({"argv": ["consul", "intention", *words]}, CLOSED) == (code, "", f"{text}\n")


def test_check_error_has_distinct_exit_code():
    code, out, err = replay({"argv": ["consul", "intention", "check", "a", "b"]}, CLOSED)
    assert (code, out) == (2, "")
    assert err.startswith("Error checking the connection: Get ")


def test_get_by_id_prints_all_fields():
    intention = row("web", "db", "", Description="d", Meta={"b": "2", "a": "1"}, Permissions=[{"Action": "allow"}])
    with server(lambda method, target, *_: (200, intention) if target == f"{PATH}/{ID}" else (404, b"no")) as address:
        code, out, _ = replay({"argv": ["consul", "intention", "get", ID]}, address)
        missing = replay({"argv": ["consul", "intention", "get", "x"]}, address)
    assert code == 0
    assert "Description:  d\nMeta[a]:      1\nMeta[b]:      2\n" in out
    assert out.endswith('Permissions:\n[\n  {\n    "Action": "allow"\n  }\n]\n')
    assert missing == (1, "", 'Intention not found with ID "x"\n')


def test_malformed_response_is_error():
    for words in (["list"], ["match", "a"], ["get", "a", "b"], ["check", "a", "b"]):
        with server(lambda *_: (200, ["x"])) as address:
            code, out, err = replay({"argv": ["consul", "intention", *words]}, address)
        assert (code, out) == (2 if words[0] == "check" else 1, "")
        assert "invalid JSON in response" in err


def test_named_intention_is_replaced_by_name():
    writes = []

    def without_id(method, target, body, headers):
        if method == "GET":
            return 200, row("web", "db", "allow", ID="")
        writes.append((method, urlsplit(target).path, parse_qs(urlsplit(target).query), json.loads(body)["Action"]))
        return 200, True

    with server(without_id) as address:
        words = ["intention", "create", f"-http-addr={address}", "-deny", "-replace", "web", "db"]
        assert main(words, out=io.StringIO(), err=io.StringIO(), stdin=io.BytesIO(), environ={}) == 0
    assert writes == [("PUT", f"{PATH}/exact", {"source": ["web"], "destination": ["db"]}, "deny")]


def test_create_accepts_default_partition_in_names():
    run = {"argv": ["consul", "intention", "create", "default/default/api", "default/default/db"]}
    with server(answer) as address:
        assert replay(run, address) == (0, "Created: api => db (allow)\n", "")

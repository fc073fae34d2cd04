"""Cloud auto-join strings: how they are read, what `validate` says of them, and what is shown of them."""

import io
import json
import sys

import pytest

from pyconsul_agent.agent.cloud.settings import parse
from pyconsul_agent.cli.main import main
from pyconsul_agent.wire.cloud_join import without_secrets

AWS = "provider=aws tag_key=role tag_value=consul"


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        ("  a=b   c = d\n", {"a": "b", "c": "d"}),
        ('a="x=y, z" "b c"=""', {"a": "x=y, z", "b c": ""}),
        (r'a="say \"hi\" \\ \u00e9"', {"a": 'say "hi" \\ é'}),
        (r"a=c:\k b=it's c=x\"y", {"a": r"c:\k", "b": "it's", "c": r"x\"y"}),
        ('a="x"b=y', {"a": "x", "b": "y"}),
        ("a=b\n  c=d", {"a": "b", "c": "d"}),
    ],
)
def test_parsing_matches_go_discover(text, settings):
    assert parse(text) == settings


def run_validate(tmp_path, capsys, text, key="retry_join"):
    (tmp_path / "a.json").write_text(json.dumps({"data_dir": "/d", "bind_addr": "10.0.0.1", key: ["10.0.0.2", text]}))
    code = main(["validate", str(tmp_path / "a.json")], stdin=io.BytesIO(), environ={})
    return code, capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("provider=linode api_token=HUSH", "provider=linode is not supported: use aws, azure, gce, k8s, or exec="),
        ("provider=exec command=HUSH", "provider=exec is not supported"),
        ("exec=TOKEN=HUSH list-servers", "its first word cannot set a variable"),
        ("exec= ", "exec= needs a command"),
        ("provider=gce project_name=p", "provider=gce needs tag_value"),
        ("provider=gce tag_value=a zone_pattern=us-(west", "zone_pattern: error parsing regexp"),
        ("provider=azure secret_access_key=HUSH", "needs either tag_name and tag_value, or resource_group and"),
        ("provider=azure tag_name=a tag_value=b resource_group=c", "needs either tag_name and tag_value, or"),
        ("Provider=aws secret_access_key=HUSH", "the auto-join string has no provider="),
        ("provider=aws region=eu-west-1", "needs tag_key"),
        (f"{AWS} secret_access_key=HUSH", "needs both access_key_id and secret_access_key"),
        (f"{AWS} secret_access_key=HUSH=", "the value of pair 4 has an equals sign and needs quotes"),
        (f"{AWS} secret_access_key=HU HUSH", "pair 5 has no '='"),
        (f'{AWS} secret_access_key="HUSH', "pair 4 has unbalanced quotes"),
        (f'{AWS} secret_access_key="HUSH\\"', "pair 4 has unbalanced quotes"),
        (f"{AWS} tag_key=other", "pair 4 repeats a key"),
        (f"{AWS}\nsecret_access_key=HUSH", "pair 3 is followed by a line break or a tab"),
        (f"{AWS} region=", "pair 4 has no value"),
        ("provider=k8s label_selector=app=consul", "the value of pair 2 has an equals sign and needs quotes"),
        ("provider=k8s host_network=yes", "host_network must be true or false"),
    ],
)
def test_invalid_string_warning_has_key_but_no_secret(tmp_path, capsys, text, cause):
    code, stderr = run_validate(tmp_path, capsys, text)
    assert code == 0
    assert cause in stderr
    assert "retry_join: cloud auto-join will find no servers" in stderr
    assert "HUSH" not in stderr + without_secrets(text)


@pytest.mark.parametrize(
    ("module", "text", "extra"), [("botocore", AWS, "aws"), ("yaml", "provider=k8s kubeconfig=/k", "k8s")]
)
def test_missing_provider_extra_warns_with_pip_hint(tmp_path, capsys, monkeypatch, module, text, extra):
    assert run_validate(tmp_path, capsys, text, "retry_join_wan") == (0, "")
    monkeypatch.setitem(sys.modules, module, None)
    code, stderr = run_validate(tmp_path, capsys, text, "retry_join_wan")
    assert (code, f"pip install 'pyconsul-agent[{extra}]'" in stderr) == (0, True)
    assert run_validate(tmp_path, capsys, "provider=k8s") == (0, "")  # a pod needs none


def test_start_join_with_provider_is_retried(tmp_path, capsys):
    code, stderr = run_validate(tmp_path, capsys, AWS, "start_join")
    assert (code, "start_join is treated as retry_join" in stderr) == (0, True)


def test_validate_warns_about_unknown_provider_key_and_addr_type(tmp_path, capsys):
    assert run_validate(tmp_path, capsys, f"{AWS} regoin=eu-west-1 addr_type=public") == (
        0,
        "retry_join: provider=aws does not support the key regoin; ignoring it\n"
        "retry_join: addr_type=public is not one of private_v4, public_v4, public_v6, so private_v4 is used\n",
    )


def test_validate_warns_about_single_quotes_and_missing_tag_value(tmp_path, capsys):
    assert run_validate(tmp_path, capsys, "provider=aws tag_key='role'") == (
        0,
        'retry_join: the single quotes in tag_key are part of its value: use double quotes, as in key="value"\n'
        "retry_join: provider=aws has no tag_value, so it finds only tags whose value is empty\n",
    )


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("exec=list-servers | head", "exec= does not use a shell"),
        ("provider=gce tag_value=a zone_pattern=us-west1-*", "end it with -.* to match all zones"),
        ("provider=azure tag_name=a tag_value=b secret_access_key='HUSH'", "the single quotes in secret_access_key"),
    ],
)
def test_validate_warns_about_common_provider_mistakes_without_secrets(tmp_path, capsys, text, warning):
    code, stderr = run_validate(tmp_path, capsys, text)
    assert (code, warning in stderr, "HUSH" in stderr) == (0, True, False)


def test_command_provider_requires_retry_join(tmp_path, capsys):
    assert run_validate(tmp_path, capsys, "exec=list-servers --format={{.IP}} provider=aws") == (0, "")
    assert run_validate(tmp_path, capsys, "exec=list-servers", "start_join")[0] == 1
    code = main(["join", "-http-addr=unix://none", "exec=list-servers"], stdin=io.BytesIO(), environ={})
    assert (code, capsys.readouterr().err) == (1, "join does not accept exec=: use it in retry_join instead\n")


def test_join_command_rejects_provider_without_leaking_secret(capsys):
    code = main(["join", "-http-addr=unix://none", f"{AWS} secret_access_key=HUSH"], stdin=io.BytesIO(), environ={})
    assert (code, capsys.readouterr().err) == (
        1,
        "join does not accept provider=: cloud auto-join works only in retry_join\n",
    )


def test_without_secrets_hides_all_but_public_provider_settings():
    text = f'{AWS} access_key_id=A "session_token"="B= C" secret_acces_key=D endpoint=https://u:E@host'
    redacted = 'access_key_id=hidden "session_token"=hidden secret_acces_key=hidden endpoint=https://u:***@host'
    assert without_secrets(text) == f"{AWS} {redacted}"

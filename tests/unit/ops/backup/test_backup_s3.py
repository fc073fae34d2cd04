"""The validation of `backup.s3`."""

import sys

import pytest

from pyconsul_agent.app.preflight import check_options
from pyconsul_agent.config.options import Enrolled
from pyconsul_agent.config.trial import restrict_to_loopback
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.ops.cluster.backup.backup_s3 import ca_file_problem
from pyconsul_agent.primitives.record import replace
from tests.unit.config.option_table_support import load_options


def backup_options(interval="1h", **s3):
    return load_options({"backup": {"interval": interval, "s3": {"bucket": "b", **s3}}})


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"bucket": "", "region": "eu-west-1"}, "bucket"),
        ({"bucket": "s3://b"}, "bucket"),
        ({"prefix": "a/../b"}, "prefix"),
        ({"region": "eu west"}, "region"),
        ({"endpoint": "store:9000"}, "endpoint"),
        ({"endpoint": "https://store:port"}, "endpoint"),
        ({"endpoint": "https://me:HUSH@store"}, "endpoint"),
        ({"endpoint": "http://store", "ca_file": "ca.pem"}, "ca_file"),
        ({"secret_access_key": "HUSH"}, "both access_key_id and"),
        ({"session_token": "HUSH"}, "both access_key_id and"),
        ({"access_key_id": "a", "secret_access_key": "HUSH\n"}, "secret_access_key has a line break"),
        ({"interval": "0s"}, "interval is 0"),
    ],
)
def test_invalid_setting_error_names_key_but_not_value(settings, named):
    with pytest.raises(ConfigError, match=named) as exc_info:
        check_options(backup_options(**settings), {})
    assert "HUSH" not in str(exc_info.value)


def test_s3_extra_is_required_except_on_client_or_trial(monkeypatch):
    valid = backup_options(prefix="/a/b/", endpoint="https://[::1]:9000")
    check_options(valid, {})
    monkeypatch.setitem(sys.modules, "botocore", None)
    with pytest.raises(ConfigError, match=r"pip install 'pyconsul-agent\[aws\]'"):
        check_options(valid, {})
    check_options(replace(valid, enrolled=Enrolled(role="client")), {})
    assert restrict_to_loopback(valid).backup.s3.bucket == ""


def test_ca_file_problem_describes_missing_or_non_pem_file(tmp_path):
    path = tmp_path / "ca.pem"
    assert "no such file" in ca_file_problem(backup_options(ca_file=str(path)), RealFiles())
    path.write_text("-----BEGIN CERTIFICATE-----\n", encoding="utf-16")
    assert "no certificate in PEM format" in ca_file_problem(backup_options(ca_file=str(path)), RealFiles())

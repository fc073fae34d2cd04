"""`/debug/pprof/cmdline` shows no value of a flag."""

import pytest

from pyconsul_agent.interfaces.http.profiles import Profiles
from pyconsul_agent.interfaces.http.server.message import Query, Request


@pytest.mark.parametrize(
    ("argv", "shown"),
    [
        ("pyconsul agent -dev -encrypt tiger= --hcl=token=tiger", "pyconsul agent -dev -encrypt *** --hcl=***"),
        ("app.py -ptiger", "app.py ***"),
    ],
)
def test_command_line_has_only_the_names_of_flags(monkeypatch, argv, shown):
    monkeypatch.setattr("sys.argv", argv.split())
    response = Profiles().answer(Request("GET", "/debug/pprof/cmdline", Query(""), {}, b"", ""))
    assert response.body.decode().split("\0") == shown.split()

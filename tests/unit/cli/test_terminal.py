"""Colors and progress go to terminals only; pipes and files get the recorded bytes."""

import io
import json

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.cli.terminal import PROGRESS_STEP_BYTES, Progress, ProgressReader
from tests.unit.cli.golden_support import CLOSED, server


class Terminal(io.StringIO):
    def isatty(self):
        return True


def run_command(line, address, *, out=None, err=None, **environ):
    out, err = out or io.StringIO(), err or io.StringIO()
    environ = {"CONSUL_HTTP_ADDR": address, **environ}
    code = main(line.split(), out=out, err=err, stdin=io.BytesIO(b""), environ=environ)
    return code, out.getvalue(), err.getvalue()


MEMBERS = [
    {"Name": name, "Addr": "10.0.0.1", "Port": 8301, "Status": status, "Tags": {"role": "node", "dc": "left"}}
    for name, status in (("alive", 1), ("failed", 4), ("x", 3))
]


def test_only_member_status_is_colored():
    with server(lambda *_: (200, MEMBERS)) as address:
        piped_result = run_command("members", address)
        tty_result = run_command("members", address, out=Terminal())
        off = [run_command("members", address, out=Terminal(), **{name: value}) for name, value in
               (("NO_COLOR", "1"), ("TERM", "dumb"))]  # fmt: skip
    assert "\x1b" not in piped_result[1]
    assert [part[:2] + part[3:].partition("\x1b")[0] for part in tty_result[1].split("\x1b[")[1::2]] == [
        "32alive", "31failed", "33left",
    ]  # fmt: skip
    assert tty_result[1].replace("\x1b[0m", "").replace("\x1b[32m", "").replace("\x1b[31m", "").replace(
        "\x1b[33m", ""
    ) == piped_result[1]  # fmt: skip
    assert off == [piped_result, piped_result]


def test_errors_are_red_on_a_terminal():
    code, _, err = run_command("kv get x", CLOSED, err=Terminal())
    assert code == 1
    assert err.startswith("\x1b[31mError querying Consul agent: ") and err.endswith("\x1b[0m\n")
    assert "\x1b" not in run_command("kv get x", CLOSED)[2]


def agent_with(entries):
    """Return a server without ACLs whose tree has these entries."""
    return server(
        lambda method, target, *_: (
            (401, b"") if method == "POST" else (200, entries if target.startswith("/v1/kv/") else [])
        )
    )


@pytest.mark.parametrize(("out", "err"), [(io.StringIO, io.StringIO), (Terminal, Terminal)])
def test_export_hides_progress_when_it_would_mix_with_output(out, err):
    with agent_with([]) as address:
        assert run_command("kv export", address, out=out(), err=err()) == (0, "[]\n", "")


def test_file_import_and_export_show_progress(tmp_path):
    pairs = [{"Key": f"k{n}", "Flags": 0, "Value": "eA=="} for n in range(4)]
    large_entries = [{"Key": "k", "Flags": 0, "Value": "eA==" * PROGRESS_STEP_BYTES}]
    with agent_with(large_entries) as address:
        _, out, err = run_command("kv export", address, err=Terminal())
    assert json.loads(out)
    assert err.startswith("\rExporting: 0.0 MiB\x1b[K\rExporting: 0.2 MiB") and err.endswith("\r\x1b[K")
    path = tmp_path / "keys.json"
    path.write_text(json.dumps([{"key": pair["Key"], "flags": 0, "value": pair["Value"]} for pair in pairs]))
    with server(lambda method, *_: (200, b"true") if method == "PUT" else (404, b"")) as address:
        code, out, err = run_command(f"kv import @{path}", address, err=Terminal())
    assert (code, out.count("Imported: ")) == (0, 4)
    assert [text for text in err.split("\r") if "%" in text][-1] == "Importing: 100 % of 4 keys\x1b[K"
    with server(lambda *_: (500, b"no")) as address:
        _, _, err = run_command(f"kv import @{path}", address, err=Terminal())
    assert err == "\x1b[31mError! Failed writing data for key k0: Unexpected response code: 500 (no)\x1b[0m\n"


def test_progress_is_redrawn_on_change_and_cleared_on_exit():
    err = Terminal()
    with Progress(err, "Sending", 200) as progress:
        for _ in range(1000):
            progress.add(1)
    assert err.getvalue().count("Sending") == 101
    assert err.getvalue().endswith("100 % of 0.0 MiB\x1b[K\r\x1b[K")


def test_file_read_updates_progress():
    err = Terminal()
    with Progress(err, "Sending", 10) as progress:
        file = ProgressReader(io.BytesIO(b"x" * 10), progress)
        assert (file.read(5), file.read(), file.read()) == (b"x" * 5, b"x" * 5, b"")
    assert err.getvalue().startswith("\rSending: 50 % of 0.0 MiB\x1b[K\rSending: 100 %")

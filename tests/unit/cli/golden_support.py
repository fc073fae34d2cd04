"""What test_golden.py shares with other tests."""

import io
import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from conformance.cli.compare import with_advice
from pyconsul_agent.cli.main import main

GOLDEN = Path(__file__).resolve().parents[3] / "conformance" / "golden" / "cli"
CLOSED = "127.0.0.1:1"  # nobody listens there


def recorded_runs(*commands):
    for command in commands:
        for run in json.loads((GOLDEN / f"{command}.json").read_text()):
            yield pytest.param(run, id=run["name"])


@contextmanager
def server(answer, *, is_agent=True):
    """An HTTP server on a free port; `answer(method, target, body, headers)` gives (status, body)."""

    class Handler(BaseHTTPRequestHandler):
        def handle_any(self):
            length = int(self.headers.get("Content-Length") or 0)
            status, body = answer(self.command, self.path, self.rfile.read(length), self.headers)
            body = body if isinstance(body, bytes) else json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            if is_agent and status == 404:
                self.send_header("X-Consul-Index", "1")
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_PUT = do_POST = do_DELETE = handle_any

        def log_message(self, *arguments):
            pass

    httpd = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=httpd.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"127.0.0.1:{httpd.server_address[1]}"
    finally:
        httpd.shutdown()
        thread.join()
        httpd.server_close()


def replay(run, address, **kwargs):
    out, err = io.StringIO(), io.StringIO()
    environ = {**run.get("env", {}), "CONSUL_HTTP_ADDR": address}
    stdin = io.BytesIO(run.get("stdin", "").encode())
    code = main(run["argv"][1:], out=out, err=err, stdin=stdin, environ=environ, **kwargs)
    return code, out.getvalue(), err.getvalue()


def assert_same(run, result, address):
    code, out, err = result
    assert code == run["exit"]
    for actual, expected in ((out, run["stdout"]), (err, with_advice(run["stderr"]))):
        expected = expected.replace("127.0.0.1:8500", address)
        if "{{USAGE}}" in expected:
            head = expected.split("{{USAGE}}")[0]
            # Unknown flags print `Usage:` alone; our usage line stands on the same line.
            assert actual.startswith((head, head.removesuffix("\n"))), actual
        else:
            assert actual == expected


def recorded_error(command, name):
    """Return the status and the body of the response that a recorded run shows in its error."""
    status, text = re.search(r"response code: (\d+) \((.*)\)", case(command, name)["stderr"], re.DOTALL).groups()
    return int(status), text.encode()


def case(command, name):
    return next(r for r in json.loads((GOLDEN / f"{command}.json").read_text()) if r["name"] == name)

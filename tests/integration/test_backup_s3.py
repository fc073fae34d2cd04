"""The process that copies backups, with botocore, against a store on loopback. Instance metadata is never asked."""

import asyncio
import contextlib
import http.server
import os
import ssl
import subprocess
import threading
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from pyconsul_agent.env.aws.s3_bucket import S3Bucket
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import NetError
from pyconsul_agent.ops.cluster.backup.backup_s3 import bucket_settings
from tests.support.certificates import Authority, p256_key
from tests.support.cloud import aws_environment
from tests.support.loops import run_async
from tests.support.processes import OURS, ROOT
from tests.unit.config.option_table_support import load_options

pytestmark = pytest.mark.process

KEYS = {"access_key_id": "HUSH1", "secret_access_key": "HUSH2", "session_token": "HUSH3"}


class Handler(http.server.BaseHTTPRequestHandler):
    """Stores objects by their path. The server's `trouble` may return another status and body."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.headers))
        status, content = self.server.trouble(self) or self._respond(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_PUT = do_DELETE = do_GET

    def _respond(self, body):
        url, objects = urlsplit(self.path), self.server.objects
        if self.command == "PUT":
            objects[unquote(url.path)] = body
        elif self.command == "DELETE":
            del objects[unquote(url.path)]
        elif not url.query:
            return 200, objects[unquote(url.path)]
        else:
            prefix = f"{url.path}/{parse_qs(url.query)['prefix'][0]}"
            rows = "".join(
                f"<Contents><Key>{path.split('/', 2)[2]}</Key><Size>{len(data)}</Size></Contents>"
                for path, data in objects.items()
                if path.startswith(prefix)
            )
            return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        return 200, b""

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def store(trouble=lambda request: None, tls=None):
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.objects, server.requests, server.trouble = {}, [], trouble
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def make_bucket(url, variables=(), **s3):
    options = load_options({"backup": {"s3": {"bucket": "backups", "endpoint": url, **s3}}})
    environ = {"PATH": os.defpath, **aws_environment(url), **dict(variables)}
    return S3Bucket(RealProcess(), environ, bucket_settings(options))


@pytest.fixture
def backup(tmp_path):
    path = tmp_path / "1-s1.backup"
    path.write_bytes(b"state")
    return str(path)


def test_all_settings_are_passed_to_s3(tmp_path, backup):
    authority = Authority(make_key=p256_key)
    (tmp_path / "ca.pem").write_text(authority.pem)
    (tmp_path / "store.pem").write_text("".join(authority.sign("127.0.0.1")))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "store.pem")
    settings = {"prefix": "/a b/ü", "region": "eu-north-1", "path_style": True, **KEYS}
    with store(tls=tls) as server:
        with pytest.raises(NetError, match=r"TLS connection to the store failed: check backup\.s3\.ca_file"):
            run_async(make_bucket(server.url, **settings).sizes("s1", []))
        bucket = make_bucket(server.url, ca_file=str(tmp_path / "ca.pem"), **settings)
        server.objects["/backups/a b/ü/1-s2.backup"] = b"other"
        run_async(bucket.copy(backup, 5, exists=False))
        run_async(bucket.copy(backup, 5, exists=True))
        assert server.objects["/backups/a b/ü/1-s1.backup"] == b"state"
        assert run_async(bucket.sizes("s1", [])) == {"1-s1.backup": 5}
        run_async(bucket.delete(["1-s1.backup"]))
    assert list(server.objects) == ["/backups/a b/ü/1-s2.backup"]
    assert [method for method, _ in server.requests] == ["PUT", "GET", "GET", "GET", "DELETE"]
    headers = server.requests[0][1]
    assert "Credential=HUSH1/" in headers["Authorization"] and "/eu-north-1/s3/" in headers["Authorization"]
    assert (headers["X-Amz-Security-Token"], headers["Content-MD5"]) == ("HUSH3", "ntOeLqkxWGtqmFppQu9XPg==")


@pytest.mark.parametrize(
    ("method", "status", "code", "line"),
    [
        ("PUT", 403, "AccessDenied", "PutObject failed with AccessDenied: allow s3:PutObject"),
        ("PUT", 403, "SignatureDoesNotMatch", "PutObject failed with SignatureDoesNotMatch: correct the secret"),
        ("PUT", 409, "HUSH1", "PutObject failed with status 409: check the backup.s3 settings"),
        ("GET", 200, "", "the uploaded copy differs from the backup"),
    ],
)
def test_upload_errors_are_one_line_without_secrets(backup, method, status, code, line):
    body = f"<Error><Code>{code}</Code><Message>HUSH1\nHUSH2</Message></Error>".encode()
    variables = {"AWS_ACCESS_KEY_ID": "HUSH1", "AWS_SECRET_ACCESS_KEY": "HUSH2"}
    with (
        store(lambda request: request.command == method and (status, body)) as server,
        pytest.raises(NetError) as exc_info,
    ):
        run_async(make_bucket(server.url, variables).copy(backup, 5, exists=False))
    assert str(exc_info.value).startswith(line)
    assert "HUSH" not in str(exc_info.value)


def test_missing_ca_file_fails_before_cluster_init(tmp_path):
    setting = f'-hcl=backup {{ s3 {{ bucket = "b" ca_file = "{tmp_path}/absent.pem" }} }}'
    command = [*OURS, "agent", "-init", "-bind=127.0.0.1", f"-data-dir={tmp_path}", setting]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    assert "backup.s3.ca_file: cannot open" in result.stdout + result.stderr
    assert not (tmp_path / "enrollment.json").exists()


def test_missing_credentials_raise_net_error():
    with store() as server, pytest.raises(NetError, match="no credentials were found"):
        run_async(make_bucket(server.url).sizes("s1", []))


def test_cancelling_hung_request_kills_subprocess():
    hung_up = threading.Event()

    def hang(request):
        request.rfile.read(1)
        hung_up.set()
        return 500, b""

    async def cancel(server):
        listing = asyncio.create_task(make_bucket(server.url, **KEYS).sizes("s1", []))
        while not (server.requests or listing.done()):
            await asyncio.sleep(0.02)
        listing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await listing

    with store(hang) as server:
        run_async(cancel(server))
        assert hung_up.wait(10)
    assert len(server.requests) == 1

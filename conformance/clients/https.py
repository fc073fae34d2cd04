"""HTTPS with client certificates, as `tls quickstart` sets it up, for curl, Python, Prometheus and a real Consul."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from conformance.clients.installs import HERE, python_client
from conformance.clients.prometheus import query_api
from conformance.clients.scenario import Scenario
from tests.support.agents import Agent
from tests.support.processes import ROOT
from tests.support.programs import debian11, program, real_consul
from tests.support.waiting import wait_for

ADDRESS = "127.25.21.1"
HTTPS_PORT, PROMETHEUS_PORT = 8501, 9090
TIMEOUT_S = 60


def call(*command: str, environ: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run a program to completion."""
    foreign = (
        "CONSUL_",
        "REQUESTS_CA_BUNDLE",
        "CURL_CA_BUNDLE",
        "SSL_CERT_",
    )  # `requests` lets these variables override its arguments
    env = {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | (environ or {})
    return subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT_S, stdin=subprocess.DEVNULL, cwd=ROOT, env=env
    )


def run(scenario: Scenario) -> None:
    """Create certificates, start an agent with them, and query it with each client."""
    with tempfile.TemporaryDirectory(prefix="https-") as scratch:
        folder = Path(scratch) / "tls"
        quickstart_args = ("tls", "quickstart", f"-out={folder}", f"-additional-ipaddress={ADDRESS}")
        result = call(sys.executable, "-m", "pyconsul_agent", *quickstart_args)
        assert result.returncode == 0, result.stderr
        with scenario.agent(ADDRESS, f"-config-file={folder / 'server' / 'tls.hcl'}") as agent:
            files = [str(folder / "cli" / name) for name in ("ca.pem", "cert.pem", "key.pem")]
            curl(scenario, *files)
            python(scenario, *files)
            command_line(scenario, *files)
            prometheus(scenario, agent, Path(scratch), *files)


def curl(scenario: Scenario, ca: str, certificate: str, key: str) -> None:
    """Test curl with and without a client certificate."""
    url = f"https://{ADDRESS}:{HTTPS_PORT}/v1/kv/curl"
    base = (program("curl"), "-sS", "--cacert", ca)
    client_cert_args = ("--cert", certificate, "--key", key)
    done = call(*base, *client_cert_args, "-X", "PUT", "-d", "value", url)
    assert done.stdout == "true", ("curl: write", done.stderr)
    done = call(*base, *client_cert_args, f"{url}?raw", f"{url}?raw")
    assert done.stdout == "valuevalue", ("curl: two reads on one connection", done.stderr)
    done = call(*base, url)
    assert "certificate required" in done.stderr, ("curl: told that a certificate is required", done.stderr)
    done = call(*base, f"http://{ADDRESS}:{HTTPS_PORT}/")
    assert "HTTP request to an HTTPS server" in done.stdout, ("curl: told that this is HTTPS", done)


def python(scenario: Scenario, *files: str) -> None:
    """Test `requests` and py-consul."""
    done = call(python_client("py-consul"), str(HERE / "drive_https.py"), ADDRESS, str(HTTPS_PORT), *files)
    for line in done.stdout.splitlines():
        report = json.loads(line)
        assert report["good"], (report["step"], report["detail"])
    assert done.returncode == 0, ("the Python program reached its end", done.stderr[-1500:])


def command_line(scenario: Scenario, ca: str, certificate: str, key: str) -> None:
    """Test the Consul and pyconsul CLIs, configured by environment variables and by flags."""
    variables = {
        "CONSUL_HTTP_ADDR": f"{ADDRESS}:{HTTPS_PORT}", "CONSUL_HTTP_SSL": "true", "CONSUL_CACERT": ca,
        "CONSUL_CLIENT_CERT": certificate, "CONSUL_CLIENT_KEY": key, "CONSUL_TLS_SERVER_NAME": "server.dc1.consul",
    }  # fmt: skip
    flags = (
        f"-http-addr=https://{ADDRESS}:{HTTPS_PORT}", f"-ca-file={ca}", f"-client-cert={certificate}",
        f"-client-key={key}",
    )  # fmt: skip
    for name, command in (("real", (real_consul(),)), ("our", (sys.executable, "-m", "pyconsul_agent"))):
        done = call(*command, "kv", "get", "curl", environ=variables)
        assert done.stdout == "value\n", (f"{name} command line: by variables", done.stderr)
        done = call(*command, "members", *flags)
        assert scenario.name in done.stdout, (f"{name} command line: by flags", done.stderr)


def prometheus(scenario: Scenario, agent: Agent, folder: Path, ca: str, certificate: str, key: str) -> None:
    """Test that Prometheus discovers services over HTTPS."""
    agent.send("/v1/agent/service/register", {"ID": "web1", "Name": "web", "Port": 1})
    binary = debian11("prometheus", "usr/bin/prometheus")
    tls = f"scheme: https, tls_config: {{ca_file: {ca}, cert_file: {certificate}, key_file: {key}}}"
    config = folder / "prometheus.yml"
    config.write_text(
        f"scrape_configs:\n- job_name: found\n  consul_sd_configs: [{{server: '{ADDRESS}:{HTTPS_PORT}', {tls}}}]\n"
    )
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(
            [binary, f"--config.file={config}", f"--storage.tsdb.path={folder}/data",
             f"--web.listen-address={ADDRESS}:{PROMETHEUS_PORT}"],
            stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
        )  # fmt: skip
        try:
            wait_for(lambda: "web1" in discovered_ids(), "prometheus: finds a service over HTTPS", timeout_s=TIMEOUT_S)
        finally:
            process.terminate()
            process.wait()


def discovered_ids() -> set[str]:
    """Return the IDs of the services that Prometheus has discovered."""
    answer = query_api("targets", address=ADDRESS, state="active") or {"activeTargets": []}
    return {row["discoveredLabels"].get("__meta_consul_service_id", "") for row in answer["activeTargets"]}

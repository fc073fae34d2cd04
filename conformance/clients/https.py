"""HTTPS with client certificates, as `tls quickstart` sets it up, for curl, Python, Prometheus and a real Consul."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from conformance.agents import Agent
from conformance.clients.installs import HERE, debian11, python_client
from conformance.clients.prometheus import ask
from conformance.clients.scenario import Scenario
from tests.support.processes import ROOT
from tests.support.programs import program, real_consul

ADDRESS = "127.25.21.1"
HTTPS_PORT, PROMETHEUS_PORT = 8501, 9090
TIMEOUT_S = 60


def call(*command: str, environ: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """A program run to its end."""
    foreign = (
        "CONSUL_",
        "REQUESTS_CA_BUNDLE",
        "CURL_CA_BUNDLE",
        "SSL_CERT_",
    )  # `requests` prefers them to its arguments
    env = {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | (environ or {})
    return subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT_S, stdin=subprocess.DEVNULL, cwd=ROOT, env=env
    )


def run(scenario: Scenario) -> None:
    """Make certificates, start an agent with them, ask it in all ways."""
    with tempfile.TemporaryDirectory(prefix="https-") as scratch:
        folder = Path(scratch) / "tls"
        quick = ("tls", "quickstart", f"-out={folder}", f"-additional-ipaddress={ADDRESS}")
        made = call(sys.executable, "-m", "pyconsul_agent", *quick)
        if not scenario.note("certificates are made", made.returncode == 0, made.stderr):
            return
        with scenario.agent(ADDRESS, f"-config-file={folder / 'server' / 'tls.hcl'}") as agent:
            files = [str(folder / "cli" / name) for name in ("ca.pem", "cert.pem", "key.pem")]
            curl(scenario, *files)
            python(scenario, *files)
            command_line(scenario, *files)
            prometheus(scenario, agent, Path(scratch), *files)


def curl(scenario: Scenario, ca: str, certificate: str, key: str) -> None:
    """With and without a certificate."""
    url = f"https://{ADDRESS}:{HTTPS_PORT}/v1/kv/curl"
    base = (program("curl"), "-sS", "--cacert", ca)
    own = ("--cert", certificate, "--key", key)
    done = call(*base, *own, "-X", "PUT", "-d", "value", url)
    scenario.note("curl: write", done.stdout == "true", done.stderr)
    done = call(*base, *own, f"{url}?raw", f"{url}?raw")
    scenario.note("curl: two reads on one connection", done.stdout == "valuevalue", done.stderr)
    done = call(*base, url)
    scenario.note("curl: told that a certificate is required", "certificate required" in done.stderr, done.stderr)
    done = call(*base, f"http://{ADDRESS}:{HTTPS_PORT}/")
    scenario.note("curl: told that this is HTTPS", "HTTP request to an HTTPS server" in done.stdout, done)


def python(scenario: Scenario, *files: str) -> None:
    """`requests` and py-consul."""
    done = call(python_client("py-consul"), str(HERE / "drive_https.py"), ADDRESS, str(HTTPS_PORT), *files)
    for line in done.stdout.splitlines():
        report = json.loads(line)
        scenario.note(report["step"], report["good"], report["detail"])
    scenario.note("the Python program reached its end", done.returncode == 0, done.stderr[-1500:])


def command_line(scenario: Scenario, ca: str, certificate: str, key: str) -> None:
    """That of a real Consul, and ours, by variables and by flags."""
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
        scenario.note(f"{name} command line: by variables", done.stdout == "value\n", done.stderr)
        done = call(*command, "members", *flags)
        scenario.note(f"{name} command line: by flags", scenario.name in done.stdout, done.stderr)


def prometheus(scenario: Scenario, agent: Agent, folder: Path, ca: str, certificate: str, key: str) -> None:
    """It finds services over HTTPS."""
    agent.put("/v1/agent/service/register", {"ID": "web1", "Name": "web", "Port": 1})
    binary = debian11("prometheus", "usr/bin/prometheus")
    tls = f"scheme: https, tls_config: {{ca_file: {ca}, cert_file: {certificate}, key_file: {key}}}"
    config = folder / "prometheus.yml"
    config.write_text(
        "scrape_configs:\n- job_name: found\n"
        f"  consul_sd_configs: [{{server: '{ADDRESS}:{HTTPS_PORT}', refresh_interval: 1s, {tls}}}]\n"
    )
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(
            [binary, f"--config.file={config}", f"--storage.tsdb.path={folder}/data",
             f"--web.listen-address={ADDRESS}:{PROMETHEUS_PORT}"],
            stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
        )  # fmt: skip
        try:
            scenario.until("prometheus: finds a service over HTTPS", lambda: "web1" in found(), TIMEOUT_S)
        finally:
            process.terminate()
            process.wait()


def found() -> set[str]:
    """Ids of the services that Prometheus knows."""
    answer = ask("targets", address=ADDRESS, state="active") or {"activeTargets": []}
    return {row["discoveredLabels"].get("__meta_consul_service_id", "") for row in answer["activeTargets"]}

"""The provider `aws`, with botocore, against a server on loopback. Instance metadata is never asked."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import parse_qsl

import pytest

from pyconsul_agent.agent.cloud.discovery import aws_addresses
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import NetError
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.certificates import Authority, p256_key
from tests.support.cloud import aws_environment, ec2_error, ec2_page, web_server
from tests.support.loops import run_async
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

TAG = {"provider": "aws", "tag_key": "role", "tag_value": "a b&c"}
KEYS = {"access_key_id": "HUSH1", "secret_access_key": "HUSH2", "session_token": "HUSH3"}


def discover_addresses(url, settings, **variables):
    environ = {"PATH": os.defpath, **aws_environment(url), **variables}
    return run_async(aws_addresses(RealProcess(), environ, {**TAG, "endpoint": url, **settings}))


def test_ec2_listing_handles_paging_throttling_and_expiring_credentials():
    issued_keys, requests = [], []
    ipv6 = "<networkInterfaceSet><item><ipv6AddressesSet><item><ipv6Address>%s</ipv6Address></item>"
    ipv6 += "</ipv6AddressesSet></item></networkInterfaceSet>"
    answers = [
        ec2_page(ipv6 % "fd00::1", "<privateIpAddress>10.0.0.9</privateIpAddress>", next_token="next"),
        ec2_error(503, "RequestLimitExceeded", "Request limit exceeded."),
        ec2_page(ipv6 % "fd00::2"),
    ]

    def answer(path, headers, body):
        if path == "/role":  # botocore renews those that end within a minute
            issued_keys.append(f"KEY{len(issued_keys)}")
            expires_at = (datetime.now(UTC) + timedelta(seconds=7200 if requests else 55)).isoformat()
            return 200, {"AccessKeyId": issued_keys[-1], "SecretAccessKey": "s", "Token": "t", "Expiration": expires_at}
        requests.append((headers["Authorization"].split("Credential=")[1].split("/"), dict(parse_qsl(body))))
        return answers[len(requests) - 1]

    with web_server(answer) as url:
        role = {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{url}/role", "AWS_REGION": "eu-north-1"}
        assert discover_addresses(url, {"addr_type": "public_v6"}, **role) == ["fd00::1", "fd00::2"]
    (first, query), _, (last, next_query) = requests
    assert first[0] != last[0] == issued_keys[-1]
    assert first[2:4] == ["eu-north-1", "ec2"]
    assert (query["Filter.1.Name"], query["Filter.1.Value.1"]) == ("tag:role", "a b&c")
    assert (query["Filter.2.Value.1"], next_query["NextToken"]) == ("running", "next")


def test_environment_parsing_matches_go(tmp_path):
    authority = Authority(make_key=p256_key)
    pem, server_pem = authority.pem.strip(), authority.sign("store.test")[0].strip()
    (tmp_path / "store.pem").write_text(server_pem)
    (tmp_path / "cas").mkdir()
    (tmp_path / "cas/company.crt").write_text(pem)
    variables = {"AWS_PROFILE": "", "AWS_ACCESS_KEY": "KEY", "AWS_SECRET_KEY": "s", "SSL_CERT_DIR": "cas"}
    variables |= {"SSL_CERT_FILE": "store.pem", "REQUESTS_CA_BUNDLE": ""}
    program = (
        "from pyconsul_agent.env.aws.lookup import go_compatible_session; session = go_compatible_session();"
        "print(session.get_credentials().access_key, open(session.get_config_variable('ca_bundle')).read())"
    )
    environ = {**aws_environment("http://127.0.0.1:1"), **variables, "PYTHONPATH": str(Path(__file__).parents[2])}
    output = subprocess.check_output([sys.executable, "-c", program], env=environ, cwd=tmp_path, text=True)
    assert output.startswith("KEY ") and pem in output and server_pem in output


def test_ecs_tasks_are_described_in_batches_in_own_region():
    def task(name):
        details = [{"name": "subnetId", "value": "s"}, {"name": "privateIPv4Address", "value": f"10.0.0.{name}"}]
        tags = [{"key": "role", "value": "a b&c" if int(name) % 50 == 0 else "web"}]
        return {"desiredStatus": "RUNNING", "tags": tags, "attachments": [{"details": details}]}

    def answer(path, headers, body):
        if path == "/own/task":
            return 200, {"TaskARN": "arn:aws:ecs:ap-south-1:1:task/c/1"}
        request, operation = json.loads(body), headers["X-Amz-Target"].rpartition(".")[2]
        if "/ap-south-1/ecs/" not in headers["Authorization"] or len(request.get("tasks", ())) > 100:
            return 400, {"__type": "InvalidParameterException"}
        offset = int(request.get("nextToken", 0))
        return 200, {
            "ListClusters": {"clusterArns": ["c"]},
            "ListTasks": {
                "taskArns": list(map(str, range(offset, offset + 60))),
                "nextToken": None if offset else "60",
            },
            "DescribeTasks": {"tasks": list(map(task, request.get("tasks", ())))},
        }[operation]

    with web_server(answer) as url:
        addresses = discover_addresses(url, {**KEYS, "service": "ecs"}, ECS_CONTAINER_METADATA_URI_V4=f"{url}/own")
    assert addresses == ["10.0.0.0", "10.0.0.50", "10.0.0.100"]


def test_denial_and_missing_region_errors_hide_secrets():
    with web_server(lambda *_: ec2_error(401, "AuthFailure", "HUSH1 is unknown\nx-amz-security-token:HUSH4")) as url:
        with pytest.raises(NetError, match=r"AuthFailure.*: hidden is unknown$"):
            discover_addresses(url, {**KEYS, "region": "eu-west-1"})
        with pytest.raises(NetError, match="add region="):
            discover_addresses(url, KEYS)


def test_client_joins_tagged_ec2_server_without_leaking_credentials(tmp_path):
    server = Agent(tmp_path, worker_ip("127.0.219.1"), "server", "-server", "-bootstrap")

    def answer(path, headers, body):
        is_tagged = dict(parse_qsl(body))["Filter.1.Value.1"] == "consul server"
        return ec2_page(*[f"<privateIpAddress>{server.ip}</privateIpAddress>"] * is_tagged)

    with web_server(answer) as url:
        flag = 'provider=aws region=eu-west-1 tag_key=a tag_value=b access_key_id=HUSH1 secret_access_key="HUSH2="'
        example = f"-config-file={ROOT / 'examples/cloud_join/agent.hcl'}"
        client = Agent(tmp_path, worker_ip("127.0.219.2"), "client", example, f"-retry-join={flag}")
        client.environ |= {**aws_environment(url), "AWS_ACCESS_KEY_ID": "HUSH3", "AWS_SECRET_ACCESS_KEY": "HUSH4"}
        try:
            server.start(), client.start()
            wait_for(lambda: len(client.get("/v1/agent/members")) == 2, timeout_s=120, what="the join")
            self_json = json.dumps(client.get("/v1/agent/self"))
        finally:
            client.close(), server.close()
    assert "tag_value=b access_key_id=hidden secret_access_key=hidden" in self_json
    assert "HUSH" not in self_json + client.out + client.err
    client.assert_clean()

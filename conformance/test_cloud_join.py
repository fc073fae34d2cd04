"""Cloud auto-join against moto, which plays EC2 and ECS on loopback.

Makes .venv-moto from requirements/moto.txt, which is `echo moto flask flask-cors | xargs -n1 | uv pip compile -
--universal --python-version 3.15 --generate-hashes --no-header --no-annotate`. Instance metadata is never asked.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import botocore.session
import pytest

from pyconsul_agent.agent.cloud.discovery import aws_addresses
from pyconsul_agent.env.real_process import RealProcess
from scripts.lib.host.environments import environment
from tests.support.agents import Agent, member_status
from tests.support.cloud import aws_environment
from tests.support.processes import OURS, ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

REGION = "eu-west-1"
TAG = {"region": REGION, "tag_key": "role", "tag_value": "consul server"}


def discover_addresses(**settings: str) -> list[str]:
    """What the provider finds."""
    return sorted(asyncio.run(aws_addresses(RealProcess(), os.environ, {**TAG, **settings})))


def check_ec2_instances(ec2: Any, subnet: str, net: str) -> None:
    """Only those that run and have the tag count."""

    def run(number: int, role: str) -> Any:
        tags = [{"ResourceType": "instance", "Tags": [{"Key": "role", "Value": role}]}]
        interface = {"DeviceIndex": 0, "SubnetId": subnet, "PrivateIpAddress": f"{net}.{number}"}
        return ec2.run_instances(
            ImageId="ami-12c6146b", MinCount=1, MaxCount=1, TagSpecifications=tags,
            NetworkInterfaces=[{**interface, "AssociatePublicIpAddress": True}],
        )["Instances"][0]  # fmt: skip

    running_server, stopped, _ = run(11, "consul server"), run(12, "consul server"), run(13, "web")
    ec2.stop_instances(InstanceIds=[stopped["InstanceId"]])
    assert discover_addresses() == [f"{net}.11"], "the running instance with the tag is found"
    assert discover_addresses(addr_type="public_v4") == [running_server["PublicIpAddress"]], "so is its public address"
    assert discover_addresses(region="us-east-2") == [], "another region has none"


def check_ecs_tasks(ecs: Any, subnet: str, group: str) -> None:
    """Tasks of Fargate, each with an interface of its own."""
    ecs.create_cluster(clusterName="c")
    containers = [{"name": "agent", "image": "pyconsul", "memory": 256}]
    ecs.register_task_definition(family="servers", networkMode="awsvpc", containerDefinitions=containers)
    network = {"awsvpcConfiguration": {"subnets": [subnet], "securityGroups": [group]}}
    started = [
        ecs.run_task(
            cluster="c", taskDefinition="servers", launchType="FARGATE", networkConfiguration=network,
            tags=[{"key": "role", "value": role}],
        )["tasks"][0]
        for role in ("consul server", "web")
    ]  # fmt: skip
    details = {detail["name"]: detail["value"] for detail in started[0]["attachments"][0]["details"]}
    assert discover_addresses(service="ecs") == [details["privateIPv4Address"]], "the task with the tag is found"
    assert discover_addresses(service="ecs", ecs_cluster="c", ecs_family="other") == [], "another family has none"


def join(start: Callable[..., Agent], net: str) -> None:
    """A client with the example's file."""
    start(OURS, "server", f"{net}.11", "-server", "-bootstrap")
    client = start(OURS, "client", f"{net}.21", f"-config-file={ROOT / 'examples/cloud_join/agent.hcl'}")
    wait_for(lambda: member_status(client, "server") == "alive", "the example joins the server")


def test_cloud_auto_join_finds_instances_and_tasks(start, net, monkeypatch):
    python = environment(ROOT / ".venv-moto", ROOT / "requirements/moto.txt")
    for name in [name for name in os.environ if name.startswith(("AWS_", "ECS_"))]:
        monkeypatch.delenv(name)
    keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    for name, value in {**aws_environment(f"http://{net}.5:5000"), **keys}.items():
        monkeypatch.setenv(name, value)
    words = [python, "-m", "moto.server", "-H", f"{net}.5", "-p", "5000"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as moto, ExitStack() as stack:
        stack.callback(moto.kill)
        wait_for(lambda: socket.create_connection((f"{net}.5", 5000)).close() or True, "moto")
        session = botocore.session.get_session()
        ec2, ecs = (stack.enter_context(closing(session.create_client(name, REGION))) for name in ("ec2", "ecs"))
        vpc = ec2.create_vpc(CidrBlock=f"{net}.0/24")["Vpc"]["VpcId"]
        ec2.modify_vpc_attribute(VpcId=vpc, EnableDnsHostnames={"Value": True})
        subnet = ec2.create_subnet(VpcId=vpc, CidrBlock=f"{net}.0/24")["Subnet"]["SubnetId"]
        group = ec2.create_security_group(GroupName="g", Description="g", VpcId=vpc)["GroupId"]
        check_ec2_instances(ec2, subnet, net)
        check_ecs_tasks(ecs, subnet, group)
        join(start, net)

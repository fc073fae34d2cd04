"""A helper program that the agent runs to look up the addresses of tagged EC2 instances or ECS tasks.

It reads the `provider=aws` settings as JSON. Its last output line is a JSON list or, with exit code 1, the error.

botocore holds the GIL while it loads its models, never frees their memory, and cannot be interrupted. A separate
process shields the agent from this, and gives each lookup fresh credentials. Of pyconsul, it imports only
`env.machine_cas` and `env.memory_file`.
"""

from __future__ import annotations

import json
import os
import re
import ssl
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.utils import IMDSRegionProvider

from pyconsul_agent.env.machine_cas import trusted_bundle
from pyconsul_agent.env.memory_file import descriptor_path, open_memory_file

REQUEST_ATTEMPTS_MAX = 5
"""Attempts per request. botocore's standard mode backs off with jitter after throttling and transient errors."""
CONNECT_TIMEOUT_S, READ_TIMEOUT_S = 5.0, 20.0
INSTANCES_PER_PAGE = 1000
TASKS_PER_CALL = 100
"""The largest page sizes that DescribeInstances and DescribeTasks allow."""
REASON_CHARS_MAX = 400

ENV_VAR_ALIASES = {"AWS_ACCESS_KEY": "AWS_ACCESS_KEY_ID", "AWS_SECRET_KEY": "AWS_SECRET_ACCESS_KEY"}

Settings = Mapping[str, str]


def go_compatible_session() -> Any:
    """Return a session that reads the environment like Go's SDK.

    Empty variables count as unset, the keys have alternative names, and the system's CAs are trusted.
    """
    for name in [name for name, value in os.environ.items() if name.startswith("AWS_") and not value]:
        del os.environ[name]
    for alias, name in ENV_VAR_ALIASES.items():
        if alias in os.environ:
            os.environ.setdefault(name, os.environ[alias])
    session = botocore.session.get_session()
    if not session.get_config_variable("ca_bundle") and not os.environ.get("REQUESTS_CA_BUNDLE"):
        session.set_config_variable("ca_bundle", _ca_bundle())
    return session


def _ca_bundle() -> str | None:
    """Return the path of a file with all trusted CAs, or None for botocore's own. botocore accepts only a path."""
    certificates = trusted_bundle()
    # The file has no name, because this process may be killed before it cleans up.
    descriptor = open_memory_file(certificates) if certificates else None
    return ssl.get_default_verify_paths().cafile if descriptor is None else descriptor_path(descriptor)


def detect_region(session: Any) -> str:
    """Return the region of this ECS task or instance, like Consul, or else that of the environment or profile."""
    if task_metadata_url := os.environ.get("ECS_CONTAINER_METADATA_URI_V4"):
        direct_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct_opener.open(f"{task_metadata_url}/task", timeout=CONNECT_TIMEOUT_S) as response:
            return str(json.load(response)["TaskARN"].split(":")[3])
    # botocore cuts one letter off the zone, which leaves too much of a Local Zone such as us-west-2-lax-1a.
    if region_match := re.match(r"[a-z]+(?:-[a-z]+)+-\d+", IMDSRegionProvider(session).provide() or ""):
        return region_match[0]
    if region := os.environ.get("AWS_REGION") or session.get_config_variable("region"):
        return str(region)
    raise LookupError("the instance metadata does not provide the region: add region=, or set AWS_REGION")


def instance_addresses(client: Any, settings: Settings) -> Iterator[str]:
    """Yield the addresses of the running instances that have the tag."""
    filters = [
        {"Name": f"tag:{settings['tag_key']}", "Values": [settings.get("tag_value", "")]},
        {"Name": "instance-state-name", "Values": ["running"]},
    ]
    pages = client.get_paginator("describe_instances").paginate(
        Filters=filters, PaginationConfig={"PageSize": INSTANCES_PER_PAGE}
    )
    field = {
        "private_v4": "PrivateIpAddress",
        "public_v4": "PublicIpAddress",
        "public_v6": "NetworkInterfaces[].Ipv6Addresses[].Ipv6Address",
    }[settings["addr_type"]]
    return filter(None, pages.search(f"Reservations[].Instances[].{field}"))


def task_addresses(client: Any, settings: Settings) -> Iterator[str]:
    """Yield the private addresses of the running tasks that have the tag."""
    cluster_name = settings.get("ecs_cluster")
    family = settings.get("ecs_family")
    tag = {"key": settings["tag_key"], "value": settings.get("tag_value", "")}
    clusters = [cluster_name] if cluster_name else _list_all_pages(client, "list_clusters", "clusterArns")
    for cluster in clusters:
        family_filter = {"family": family} if family else {}
        names = _list_all_pages(
            client, "list_tasks", "taskArns", cluster=cluster, desiredStatus="RUNNING", **family_filter
        )
        for start in range(0, len(names), TASKS_PER_CALL):
            response = client.describe_tasks(
                cluster=cluster, tasks=names[start : start + TASKS_PER_CALL], include=["TAGS"]
            )
            for task in response["tasks"]:
                if tag in task.get("tags", ()) and task.get("desiredStatus") == "RUNNING":
                    details = [
                        detail for attachment in task.get("attachments", ()) for detail in attachment.get("details", ())
                    ]
                    yield from [detail["value"] for detail in details if detail["name"] == "privateIPv4Address"][:1]


def _list_all_pages(client: Any, operation: str, field: str, **arguments: str) -> list[str]:
    return [name for page in client.get_paginator(operation).paginate(**arguments) for name in page[field]]


def addresses(settings: Settings) -> list[str]:
    """Return the addresses that match the settings. Without keys, botocore uses the standard AWS credential chain."""
    session = go_compatible_session()
    client = session.create_client(
        settings["service"],
        region_name=settings.get("region") or detect_region(session),
        endpoint_url=_endpoint_url(settings.get("endpoint", "")),
        aws_access_key_id=settings.get("access_key_id") or None,
        aws_secret_access_key=settings.get("secret_access_key") or None,
        aws_session_token=settings.get("session_token") or None,
        config=Config(
            retries={"mode": "standard", "total_max_attempts": REQUEST_ATTEMPTS_MAX},
            connect_timeout=CONNECT_TIMEOUT_S,
            read_timeout=READ_TIMEOUT_S,
        ),
    )
    return list((task_addresses if settings["service"] == "ecs" else instance_addresses)(client, settings))


def _endpoint_url(endpoint: str) -> str | None:
    """Return the endpoint as a URL. Like Go's SDK, accept a bare host name."""
    return (endpoint if "://" in endpoint else f"https://{endpoint}") if endpoint else None


def describe_error(error: Exception, settings: Settings) -> str:
    """Return the error's first line with secrets redacted.

    Later lines of a signature error repeat the request and its token.
    """
    text = str(error).strip().partition("\n")[0] or type(error).__name__
    for key in ("access_key_id", "secret_access_key", "session_token"):
        for secret in filter(None, (settings.get(key), os.environ.get(f"AWS_{key.upper()}"))):
            text = text.replace(secret, "hidden")
    return re.sub(r"(?<=://)[^/\s]*@", "", text)[:REASON_CHARS_MAX]


def main() -> int:
    """Look up the addresses for the settings on stdin, print them, and return the exit code."""
    settings = json.load(sys.stdin)
    try:
        print(json.dumps(addresses(settings)))
    except Exception as error:  # top-level error handler
        print(describe_error(error, settings))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())

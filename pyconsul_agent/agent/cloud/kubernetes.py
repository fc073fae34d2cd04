"""The `k8s` auto-join provider, which finds the addresses of running, ready pods that match the selectors."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import quote, urlencode

from pyconsul_agent.agent.cloud.kubeconfig import APIServerAccess
from pyconsul_agent.agent.cloud.settings import Settings
from pyconsul_agent.agent.outgoing.client import Client, ResponseHead
from pyconsul_agent.agent.outgoing.providers import USER_AGENT, error_reason
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.tls.contexts import AgentTLS, CheckTLS, Contexts
from pyconsul_agent.wire.go.gotypes import parse_bool

PORT_ANNOTATION = "consul.hashicorp.com/auto-join-port"
PODS_PER_PAGE = 100
"""The page size. A page is about a megabyte, which can be decoded in one iteration of the event loop."""
PAGE_BYTES_MAX = 8 * 1024 * 1024
RESPONSE_TIMEOUT_S = 20.0
RETRIES_MAX = 5
"""The maximum number of retries for one listing, across all causes."""
RETRY_DELAY_S_MAX = 30.0


class KubernetesProvider:
    """The `discovery.Provider` that lists pods. `load_credentials` returns fresh credentials for a kubeconfig path."""

    def __init__(
        self, load_credentials: Callable[[str], Awaitable[APIServerAccess]], make_client: Callable[[AgentTLS], Client]
    ) -> None:
        self._load_credentials = load_credentials
        self._make_client = make_client

    async def __call__(self, settings: Settings) -> list[str]:
        kubeconfig_path = settings.get("kubeconfig", "")
        use_host_network = parse_bool(settings.get("host_network") or "false")
        access = await self._load_credentials(kubeconfig_path)
        is_fresh = True
        all_addresses: list[str] = []
        continue_token = ""
        retries = 0
        while True:
            response, body = await self._fetch_page(access, settings, continue_token)
            if response.status == 200:
                addresses, continue_token = _read_page(body, on_host=use_host_network)
                all_addresses += addresses
                if not continue_token:
                    return all_addresses
                is_fresh = False
                continue
            may_retry = retries < RETRIES_MAX
            retry_after = response.headers.get("retry-after", "")
            if may_retry and response.status == 401 and not is_fresh:  # the token has expired between two pages
                access = await self._load_credentials(kubeconfig_path)
                is_fresh = True
            elif may_retry and response.status == 410 and continue_token:
                # The snapshot being paged through has expired.
                all_addresses = []
                continue_token = ""
            elif may_retry and (response.status == 429 or (response.status >= 500 and retry_after)):
                await sleep(
                    min(float(retry_after) if retry_after.isdecimal() else backoff_s(retries, 1.0), RETRY_DELAY_S_MAX)
                )
            else:
                raise NetError(f"error listing pods: status {response.status}{error_reason(body)}")
            retries += 1

    async def _fetch_page(
        self, access: APIServerAccess, settings: Settings, continue_token: str
    ) -> tuple[ResponseHead, bytes]:
        query = {
            "labelSelector": settings.get("label_selector"),
            "fieldSelector": settings.get("field_selector"),
            "limit": PODS_PER_PAGE,
            "continue": continue_token,
        }
        path = f"/api/v1/namespaces/{quote(settings.get('namespace') or 'default', safe='', errors='replace')}/pods"
        headers = {"Accept": "application/json", "User-Agent": USER_AGENT, "Authorization": access.authorization}
        request = Request(
            url=f"{access.server}{path}?{urlencode({k: v for k, v in query.items() if v}, errors='replace')}",
            headers=tuple((name, value) for name, value in headers.items() if value),
            keeps_tls=True,
            skip_verify=access.skip_verify,
        )
        body = HeadBuffer(PAGE_BYTES_MAX)
        tls = AgentTLS(Contexts(checks=CheckTLS(access.material, access.server_name)))
        response = await self._make_client(tls).ask(request, body, timeout_s=RESPONSE_TIMEOUT_S)
        if body.total > PAGE_BYTES_MAX:
            raise NetError(f"error listing pods: a page is larger than {PAGE_BYTES_MAX} bytes")
        if response.status == 200 and response.problem:
            raise NetError(f"error listing pods: {response.problem}")
        return response, body.data


def _read_page(body: bytes, *, on_host: bool) -> tuple[list[str], str]:
    """Return a page's addresses and the continuation token. Raises NetError."""
    try:
        page = json.loads(body)
        addresses = [pod_address(pod, on_host=on_host) for pod in page["items"] or ()]
        return list(filter(None, addresses)), str(page["metadata"].get("continue") or "")
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        raise NetError("error listing pods: the response is not a list of pods") from None


def pod_address(pod: Mapping[str, Any], *, on_host: bool) -> str:
    """Return a pod's join address, or "" if it is not running, not ready, or lacks an IP or the annotated port."""
    status = pod.get("status") or {}
    is_ready = all(
        condition["status"] == "True" for condition in status.get("conditions") or () if condition["type"] == "Ready"
    )
    ip = str(status.get("hostIP" if on_host else "podIP") or "")
    if status.get("phase") != "Running" or not is_ready or not ip:
        return ""
    if not (port_annotation := (pod["metadata"].get("annotations") or {}).get(PORT_ANNOTATION)):
        return ip
    ports = [port for container in pod["spec"]["containers"] for port in container.get("ports") or ()]
    port_numbers = (
        port.get("hostPort" if on_host else "containerPort") for port in ports if port.get("name") == port_annotation
    )
    number = next(filter(None, port_numbers), int(port_annotation) if port_annotation.isdecimal() else 0)
    return endpoint(ip, number) if number else ""

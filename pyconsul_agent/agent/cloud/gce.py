"""The `gce` auto-join provider, which finds the private addresses of Compute Engine instances by network tag."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from urllib.parse import quote, urlencode

from pyconsul_agent.agent.cloud.google_credentials import METADATA_SERVICE, GoogleCredentials
from pyconsul_agent.agent.cloud.rest import PARSE_ERRORS, Document, RESTClient, Service, Session, redact_text
from pyconsul_agent.agent.cloud.settings import Settings, zone_matcher
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import NetError

COMPUTE_API = Service(name="the Compute Engine API")
ENDPOINT = "https://compute.googleapis.com"
LIST_PARAMETERS = {
    "maxResults": "500",
    "returnPartialSuccess": "true",  # a zone that is down must not hide the servers in the others
    "fields": "nextPageToken,unreachables,items/*/instances(status,tags/items,networkInterfaces/networkIP)",
}
SKIPPED_STATES = ("STOPPING", "STOPPED", "SUSPENDING", "SUSPENDED", "TERMINATED")
"""The states of instances that are skipped. compat: Consul also tries to join instances in these states."""


class GCEProvider:
    """The `discovery.Provider` for Compute Engine. It lists all zones at once, whereas Consul lists each one."""

    def __init__(self, env: Env, rest_client: RESTClient) -> None:
        self._rest_client = rest_client
        self._credentials = GoogleCredentials(env, rest_client)

    async def __call__(self, settings: Settings) -> list[str]:
        project = quote(settings.get("project_name") or await self._fetch_own_project(), safe=":", errors="replace")
        url = f"{(settings.get('endpoint') or ENDPOINT).rstrip('/')}/compute/v1/projects/{project}/aggregated/instances"
        session = Session(
            self._rest_client, COMPUTE_API, partial(self._credentials.token, settings.get("credentials_file", ""))
        )
        addresses: list[str] = []
        unreachable_zones: set[str] = set()
        query = LIST_PARAMETERS
        while True:
            page = await session.page(f"{url}?{urlencode(query, errors='replace')}")
            try:
                addresses += _addresses(page, settings)
                unreachable_zones.update(zone.rpartition("/")[2] for zone in page.get("unreachables") or ())
            except PARSE_ERRORS:
                raise NetError(f"the response from {COMPUTE_API.name} is not a list of instances") from None
            if not page.get("nextPageToken"):
                break
            query = {**LIST_PARAMETERS, "pageToken": page["nextPageToken"]}
        if not addresses and (zones := sorted(filter(zone_matcher(settings), unreachable_zones))):
            raise NetError(
                f"{COMPUTE_API.name} found no instances, but could not list {redact_text(', '.join(zones), ())}"
            )
        return addresses

    async def _fetch_own_project(self) -> str:
        try:
            body = await self._rest_client.fetch(
                METADATA_SERVICE, self._credentials.metadata_call("project/project-id")
            )
        except NetError as error:
            raise NetError(f"{error}; outside Google Cloud, add project_name=") from None
        return body.decode(errors="replace").strip()


def _addresses(page: Document, settings: Settings) -> Iterator[str]:
    """Yield the address of the first interface of each instance that the settings select."""
    is_wanted = zone_matcher(settings)
    for scope, scoped_list in (page.get("items") or {}).items():
        if not is_wanted(scope.removeprefix("zones/")):
            continue
        for instance in scoped_list.get("instances") or ():
            tags = (instance.get("tags") or {}).get("items") or ()
            interfaces = instance.get("networkInterfaces") or [{}]
            address = interfaces[0].get("networkIP")
            if address and settings["tag_value"] in tags and instance.get("status") not in SKIPPED_STATES:
                yield str(address)

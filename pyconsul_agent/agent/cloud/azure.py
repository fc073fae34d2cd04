"""The `azure` auto-join provider, which finds the private addresses of network interfaces by tag or scale set."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from urllib.parse import quote, urlencode

from pyconsul_agent.agent.cloud.rest import (
    PARSE_ERRORS,
    TRANSIENT_STATUSES,
    Call,
    Document,
    RESTClient,
    Service,
    Session,
)
from pyconsul_agent.agent.cloud.settings import Settings
from pyconsul_agent.agent.outgoing.url import BadURL, parse
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import Record

RESOURCE_MANAGER_API = Service(name="Azure Resource Manager")
API_VERSION = "2018-10-01"
"""The Azure API version that supports listing the network interfaces of scale sets."""
LOGIN_SERVICE = Service(name="Microsoft Entra ID")
METADATA_SERVICE = Service(
    name="the instance metadata service", is_metadata=True, transient=TRANSIENT_STATUSES | {404, 410}
)
"""The instance metadata service, which responds with 404 or 410 while it is being updated."""
METADATA_URL = "http://169.254.169.254"
ENV_VARS = {
    "tenant_id": ("ARM_TENANT_ID", "AZURE_TENANT_ID"),
    "client_id": ("ARM_CLIENT_ID", "AZURE_CLIENT_ID"),
    "subscription_id": ("ARM_SUBSCRIPTION_ID", "AZURE_SUBSCRIPTION_ID"),
    "secret_access_key": ("ARM_CLIENT_SECRET", "AZURE_CLIENT_SECRET"),
}
"""The environment variables that each key falls back to, in order of precedence."""
UNSUPPORTED_VARIABLES = ("AZURE_CERTIFICATE_PATH", "AZURE_USERNAME")
"""Environment variables for login methods that Consul supports but this agent does not.

They are rejected, because silently using the managed identity would hide the mistake.
"""


class Cloud(Record):
    """The URLs of one of Azure's clouds."""

    api: str
    login: str


CLOUDS = {
    "azurepubliccloud": Cloud("https://management.azure.com", "https://login.microsoftonline.com"),
    "azureusgovernmentcloud": Cloud("https://management.usgovcloudapi.net", "https://login.microsoftonline.us"),
    "azurechinacloud": Cloud("https://management.chinacloudapi.cn", "https://login.chinacloudapi.cn"),
}


class AzureProvider:
    """The `discovery.Provider` that lists Azure network interfaces."""

    def __init__(self, environ: Mapping[str, str], rest_client: RESTClient) -> None:
        self._environ = environ
        self._rest_client = rest_client

    async def __call__(self, settings: Settings) -> list[str]:
        cloud = self._cloud_urls(settings)
        subscription = self._setting_or_env(settings, "subscription_id") or await self._fetch_own_subscription()
        first_url = url = f"{cloud.api}{_listing_path(subscription, settings)}?api-version={API_VERSION}"
        session = Session(self._rest_client, RESOURCE_MANAGER_API, partial(self._fetch_token, settings, cloud))
        addresses: list[str] = []
        while True:
            page = await session.page(url)
            try:
                addresses += _addresses(page, settings)
            except PARSE_ERRORS:
                raise NetError(
                    f"the response from {RESOURCE_MANAGER_API.name} is not a list of network interfaces"
                ) from None
            if not page.get("nextLink"):
                return addresses
            url = str(page["nextLink"])
            if not _is_same_origin(url, first_url):  # the request would carry the access token
                raise NetError(
                    f"{RESOURCE_MANAGER_API.name} returned a next-page link to a different host, which was not followed"
                )

    def _setting_or_env(self, settings: Settings, key: str) -> str:
        return next(filter(None, (settings.get(key), *map(self._environ.get, ENV_VARS[key]))), "")

    def _cloud_urls(self, settings: Settings) -> Cloud:
        cloud = CLOUDS.get((self._environ.get("AZURE_ENVIRONMENT") or "AzurePublicCloud").lower())
        if cloud is None:
            raise NetError("AZURE_ENVIRONMENT must be AzurePublicCloud, AzureUSGovernmentCloud or AzureChinaCloud")
        login_url = self._environ.get("AZURE_AUTHORITY_HOST") or cloud.login
        if "://" not in login_url:
            login_url = f"https://{login_url}"
        return Cloud(api=(settings.get("endpoint") or cloud.api).rstrip("/"), login=login_url.rstrip("/"))

    async def _fetch_token(self, settings: Settings, cloud: Cloud) -> str:
        """Return a new access token, using the client secret if there is one, or else the managed identity."""
        client = self._setting_or_env(settings, "client_id")
        secret = self._setting_or_env(settings, "secret_access_key")
        if not secret:
            return await self._managed_identity_token(client, cloud)
        tenant = self._setting_or_env(settings, "tenant_id")
        if not (tenant and client):
            raise NetError("a client secret also needs tenant_id and client_id, or ARM_TENANT_ID and ARM_CLIENT_ID")
        form_fields = {
            "grant_type": "client_credentials",
            "client_id": client,
            "client_secret": secret,
            "scope": f"{cloud.api}/.default",
        }
        call = Call(
            url=f"{cloud.login}/{_quote_segment(tenant)}/oauth2/v2.0/token", form=form_fields, secrets=(secret,)
        )
        return await self._rest_client.access_token(LOGIN_SERVICE, call)

    async def _managed_identity_token(self, client: str, cloud: Cloud) -> str:
        for name in UNSUPPORTED_VARIABLES:
            if self._environ.get(name):
                raise NetError(f"{name} is not supported: use a client secret or a managed identity")
        query = {"api-version": "2018-02-01", "resource": f"{cloud.api}/"}
        if client:
            query["client_id"] = client
        try:
            return await self._rest_client.access_token(
                METADATA_SERVICE, self._metadata_call("identity/oauth2/token", query)
            )
        except NetError as error:
            raise NetError(f"{error}; give this machine a managed identity, or set a client secret") from None

    async def _fetch_own_subscription(self) -> str:
        call = self._metadata_call("instance/compute/subscriptionId", {"api-version": "2021-02-01", "format": "text"})
        try:
            return (await self._rest_client.fetch(METADATA_SERVICE, call)).decode(errors="replace").strip()
        except NetError as error:
            raise NetError(f"{error}; outside Azure, add subscription_id=") from None

    def _metadata_call(self, path: str, query: Mapping[str, str]) -> Call:
        base = (self._environ.get("AZURE_POD_IDENTITY_AUTHORITY_HOST") or METADATA_URL).rstrip("/")
        return Call(url=f"{base}/metadata/{path}?{urlencode(query, errors='replace')}", headers=(("Metadata", "true"),))


def _quote_segment(text: str) -> str:
    return quote(text, safe="", errors="replace")


def _listing_path(subscription: str, settings: Settings) -> str:
    path = f"/subscriptions/{_quote_segment(subscription)}"
    if not settings.get("vm_scale_set"):
        return f"{path}/providers/Microsoft.Network/networkInterfaces"
    path += f"/resourceGroups/{_quote_segment(settings['resource_group'])}/providers/Microsoft.Compute"
    return f"{path}/virtualMachineScaleSets/{_quote_segment(settings['vm_scale_set'])}/networkInterfaces"


def _is_same_origin(url: str, other_url: str) -> bool:
    try:
        return len({(parsed.scheme, parsed.host, parsed.port) for parsed in (parse(url), parse(other_url))}) == 1
    except BadURL:
        return False


def _addresses(page: Document, settings: Settings) -> Iterator[str]:
    """Yield the private addresses of the interfaces that the settings select. Azure ignores the case of tag names."""
    tag_name = settings.get("tag_name", "").lower()
    for interface in page["value"]:
        tags = {name.lower(): value for name, value in (interface.get("tags") or {}).items()}
        if tag_name and tags.get(tag_name) != settings["tag_value"]:
            continue
        for configuration in (interface.get("properties") or {}).get("ipConfigurations") or ():
            if address := (configuration.get("properties") or {}).get("privateIPAddress"):
                yield str(address)

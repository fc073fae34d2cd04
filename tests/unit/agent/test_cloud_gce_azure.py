"""The providers `gce` and `azure` in virtual time, against a mock on the loopback address of a simulated host."""

import asyncio
import json

import pytest

from pyconsul_agent.agent.cloud import rest
from pyconsul_agent.agent.cloud.azure import AzureProvider
from pyconsul_agent.agent.cloud.gce import GCEProvider
from pyconsul_agent.agent.cloud.settings import parse_settings
from pyconsul_agent.app.factories import make_http_client
from pyconsul_agent.env.base import stream_protocol
from pyconsul_agent.errors import NetError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.contexts import AgentTLS
from tests.support.cloud_mocks import CLIENT_SECRET, REFRESH_TOKEN, SCALE_SET, Clouds, instance, interface
from tests.support.loops import run_sim

PORT = 8080
QUOTA = {"error": {"message": "Quota exceeded", "errors": [{"reason": "rateLimitExceeded"}]}}
PRINCIPAL = "tag_name=role tag_value=consul subscription_id=sub tenant_id=tenant client_id=app"


class Recording:
    """A client that notes its URLs."""

    def __init__(self, env):
        self._client, self.urls = make_http_client(env, AgentTLS()), []

    async def ask(self, request, body, *, timeout_s):
        self.urls.append(request.url)
        return await self._client.ask(request, body, timeout_s=timeout_s)


class Site(Clouds):
    """`trouble` has, by a request's number, the (status, headers, body) that replaces its response, or a function."""

    def __init__(self, world, variables):
        super().__init__(f"http://127.0.0.1:{PORT}")
        self.env = env = make_env(world, world.network.add_host("10.0.0.1"), environ={**self.variables, **variables})
        self.proxied, self.direct = Recording(env), Recording(env)
        rest_client = rest.RESTClient(self.proxied, self.direct, lambda: 0.0)
        self._providers = {"gce": GCEProvider(env, rest_client), "azure": AzureProvider(env.environ, rest_client)}
        self.trouble = {}

    async def find(self, text):
        settings = parse_settings(text)
        return await self._providers[settings["provider"]](settings)

    async def error_of(self, text):
        with pytest.raises(NetError) as exc_info:
            await self.find(text)
        assert "HUSH" not in str(exc_info.value)
        return str(exc_info.value)

    def write(self, path, text, encoding="utf-8"):
        self.env.files.make_dirs(path.rpartition("/")[0])
        self.env.files.write_atomic(path, text.encode(encoding))

    async def serve(self, reader, writer):
        first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        request_body = await reader.readexactly(int(headers.get("Content-Length", 0)))
        trouble = self.trouble.get(len(self.asked) + 1)
        if callable(trouble):
            trouble = trouble()
        status, body = self.respond(first.split()[1], headers, request_body.decode())
        status, extra_headers, body = trouble or (status, "", body)
        writer.write(
            f"HTTP/1.1 {status} x\r\n{extra_headers}\r\n{body if isinstance(body, str) else json.dumps(body)}".encode()
        )
        writer.close()


def simulate(scenario, **variables):
    async def whole(world):
        site = Site(world, variables)
        listener = await site.env.net.listen(
            lambda: stream_protocol(site.serve, asyncio.StreamReader()), "127.0.0.1", PORT
        )
        try:
            await scenario(site)
        finally:
            await listener.close()

    run_sim(1, whole)


def now():
    return asyncio.get_running_loop().time()


def test_gce_pages_through_tagged_instances_in_matching_zones():
    async def scenario(site):
        other_instances = [
            instance("10.1.0.2", "web"),
            instance("10.1.0.3", "consul", status="TERMINATED"),
            {"tags": {}},
        ]
        site.pages = [
            {"zones/us-west1-a": {"instances": [instance("10.1.0.1", "ssh", "consul"), *other_instances]}},
            None,
            {"zones/us-west1-b": {}, "zones/us-west11-a": {"instances": [instance("10.1.0.4", "consul")]}},
        ]
        assert await site.find(site.gce()) == ["10.1.0.1", "10.1.0.4"]
        assert await site.find(site.gce("zone_pattern=us-west1-.*|none")) == ["10.1.0.1"]
        assert await site.find(site.gce("zone_pattern=us-west1")) == []
        assert {"/computeMetadata/" in url for url in site.direct.urls} == {True}
        assert {"/computeMetadata/" in url for url in site.proxied.urls} == {False}

    simulate(scenario)


def test_gce_unreachable_zone_is_not_treated_as_empty():
    async def scenario(site):
        partial = {"unreachables": ["zones/us-west1-a"]}
        text = site.gce("project_name=other")
        site.trouble = {2: (200, "", partial), 4: (200, "", partial)}
        assert "could not list us-west1-a" in await site.error_of(text)
        assert await site.find(f"{text} zone_pattern=europe-.*") == []

    simulate(scenario)


def test_gce_authenticates_with_service_account_key():
    key = issuing.make_key("rsa", 2048)

    async def scenario(site):
        site.pages, site.public_key = [{"zones/a": {"instances": [instance("10.1.0.1", "consul")]}}], key.public_key()
        account = {"type": "service_account", "client_email": "a@b", "private_key_id": "7"}
        site.write("/etc/key.json", site.credentials(**account, private_key=issuing.key_pem(key)), "utf-16")
        assert await site.find(site.gce("project_name=shop credentials_file=/etc/key.json")) == ["10.1.0.1"]
        header, claims = site.claims
        assert header == {"alg": "RS256", "typ": "JWT", "kid": "7"}
        assert (claims["iss"], claims["aud"], claims["exp"] - claims["iat"]) == ("a@b", f"{site.url}/token", 3600)
        assert claims["iat"] <= site.env.clock.wall_ns() / 1e9 < claims["exp"]
        assert site.direct.urls == []

    simulate(scenario, GOOGLE_APPLICATION_CREDENTIALS="/etc/other.json")


@pytest.mark.parametrize(
    ("path", "variables"),
    [
        ("/etc/user.json", {"GOOGLE_APPLICATION_CREDENTIALS": "/etc/user.json"}),
        ("/home/.config/gcloud/application_default_credentials.json", {"HOME": "/home"}),
    ],
)
def test_gce_uses_default_user_credentials(path, variables):
    async def scenario(site):
        site.pages, user = [{}], {"type": "authorized_user", "client_id": "a", "refresh_token": REFRESH_TOKEN}
        site.write(path, site.credentials(**user, client_secret="HUSH-old"))
        assert (await site.error_of(site.gce())).endswith("status 401: hidden is wrong")
        site.write(path, site.credentials(**user, client_secret=CLIENT_SECRET))
        assert await site.find(site.gce()) == []

    simulate(scenario, **variables)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (None, "no such file or directory"),
        ("HUSH", "a credentials file must be a JSON object"),
        ({"type": "external_account"}, "only the types service_account and authorized_user are supported"),
        ({"type": "service_account"}, "the key private_key is missing"),
        ({"type": "service_account", "private_key": "-----BEGIN HUSH"}, "the private key is malformed or encrypted"),
    ],
)
def test_invalid_credentials_file_fails_before_any_request(content, cause):
    async def scenario(site):
        if content is not None:
            site.write("/etc/key.json", content if isinstance(content, str) else site.credentials(**content))
        error = await site.error_of(site.gce("project_name=shop credentials_file=/etc/key.json"))
        assert (error, site.asked) == (f"/etc/key.json: {cause}", [])

    simulate(scenario)


def test_gce_retries_quota_errors_but_not_permission_errors():
    async def scenario(site):
        site.pages, started_at = [{}], now()
        site.trouble = dict.fromkeys(range(3, 3 + rest.RETRIES_MAX), (403, "", QUOTA))
        assert await site.find(site.gce()) == []
        assert 60 <= now() - started_at < 61
        site.asked.clear()
        site.trouble = dict.fromkeys(range(3, 20), (403, "", QUOTA))
        assert (await site.error_of(site.gce())).endswith("status 403: Quota exceeded")
        site.asked.clear()
        site.trouble = {3: (403, "", {"error": {"message": "Required 'compute.instances.list'", "errors": []}})}
        assert (await site.error_of(site.gce())).endswith("Required 'compute.instances.list'")
        assert len(site.asked) == 3

    simulate(scenario)


def test_azure_pages_through_tagged_interfaces_with_managed_identity():
    async def scenario(site):
        first = [interface("10.1.0.1", "10.1.0.2", role="consul"), interface("10.1.0.3", role="Consul")]
        site.pages = [first, [], [interface("10.1.0.4"), interface(None, "10.1.0.5", Role="consul")]]
        site.trouble = {2: (410, "", ""), 3: (404, "", "")}
        assert await site.find(site.azure()) == ["10.1.0.1", "10.1.0.2", "10.1.0.5"]
        query = {"api-version": "2018-02-01", "resource": f"{site.url}/", "client_id": "identity"}
        assert site.asked[3] == ("/metadata/identity/oauth2/token", query)
        assert {"/metadata/" in url for url in site.direct.urls} == {True}

    simulate(scenario, AZURE_CLIENT_ID="identity")


@pytest.mark.parametrize("prefix", ["ARM", "AZURE"])
def test_azure_lists_scale_set_with_environment_client_secret(prefix):
    async def scenario(site):
        site.pages = [[interface("10.1.0.1")], [interface("10.1.0.2")]]
        assert await site.find(site.azure("resource_group=g vm_scale_set=s")) == ["10.1.0.1", "10.1.0.2"]
        form = {"grant_type": "client_credentials", "client_id": "app", "client_secret": CLIENT_SECRET}
        assert site.asked[0] == ("/tenant/oauth2/v2.0/token", {**form, "scope": f"{site.url}/.default"})
        assert [path for path, _ in site.asked[1:]] == [SCALE_SET] * 2
        error = await site.error_of(site.azure(f"{PRINCIPAL} secret_access_key=HUSH-wrong"))
        assert error == "Microsoft Entra ID responded with status 401: hidden is wrong"

    values = {"TENANT_ID": "tenant", "CLIENT_ID": "app", "SUBSCRIPTION_ID": "sub", "CLIENT_SECRET": CLIENT_SECRET}
    simulate(scenario, **{f"{prefix}_{name}": value for name, value in values.items()})


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"ARM_CLIENT_SECRET": "HUSH"}, "a client secret also needs tenant_id and client_id"),
        ({"AZURE_CERTIFICATE_PATH": "/a.pfx"}, "AZURE_CERTIFICATE_PATH is not supported"),
        ({"AZURE_ENVIRONMENT": "Mars"}, "AZURE_ENVIRONMENT must be"),
    ],
)
def test_azure_incomplete_credentials_do_not_use_managed_identity(variables, cause):
    async def scenario(site):
        assert cause in await site.error_of(site.azure("tag_name=a tag_value=b subscription_id=sub"))
        assert site.asked == []

    simulate(scenario, **variables)


def test_retry_after_applies_to_later_lookups():
    async def scenario(site):
        site.pages, started_at = [[]], now()
        site.trouble = {3: (429, "Retry-After: 17\r\n", ""), 7: (429, "Retry-After: 300\r\n", "")}
        assert await site.find(site.azure()) == []
        assert 17 <= now() - started_at < 18
        assert "throttling requests for another 300s" in await site.error_of(site.azure())
        await asyncio.sleep(100)
        assert "throttling requests for another 200s" in await site.error_of(site.azure())
        assert sum(path.startswith("/subscriptions/") for path, _ in site.asked) == 3
        await asyncio.sleep(200)
        assert await site.find(site.azure()) == []

    simulate(scenario)


def test_token_expiring_between_pages_is_refreshed_once():
    async def scenario(site):
        site.pages = [[interface("10.1.0.1", role="consul")], [interface("10.1.0.2", role="consul")]]
        site.trouble = {4: lambda: setattr(site, "token", "HUSH-token-2")}
        assert await site.find(site.azure()) == ["10.1.0.1", "10.1.0.2"]
        site.asked.clear()
        site.trouble = {3: lambda: setattr(site, "token", "HUSH-token-3")}
        assert (await site.error_of(site.azure())).endswith("status 401: Bearer hidden has expired")

    simulate(scenario)


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ((200, "", {"value": [], "nextLink": "http://127.0.0.1:8081/next"}), "next-page link to a different host"),
        ((302, "Location: /elsewhere\r\n", ""), "responded with status 302"),
        ((200, "", "<html>HUSH</html>"), "is not a JSON object"),
        ((200, "", {"value": [7]}), "is not a list of network interfaces"),
        ((200, "Content-Length: 99\r\n", {"value": []}), "is incomplete: unexpected EOF"),
    ],
)
def test_invalid_response_aborts_lookup(response, cause):
    async def scenario(site):
        site.pages, site.trouble = [[]], {3: response}
        assert cause in await site.error_of(site.azure())
        assert len(site.proxied.urls) == 1

    simulate(scenario)


def test_endless_pagination_is_aborted(monkeypatch):
    monkeypatch.setattr(rest, "PAGES_MAX", 3)

    async def scenario(site):
        site.pages = [{}] * 4
        assert "has more than 3 pages" in await site.error_of(site.gce())

    simulate(scenario)

"""The provider `k8s` against an API server in virtual time."""

import asyncio
import base64
import functools
import json

import pytest

from pyconsul_agent.agent.cloud.kubeconfig import SERVICE_ACCOUNT_DIR, Credentials
from pyconsul_agent.agent.cloud.kubernetes import RETRIES_MAX, KubernetesProvider, pod_address
from pyconsul_agent.app.factories import make_http_client
from pyconsul_agent.errors import NetError
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.tls.pem import certificates
from tests.support.certificates import Authority
from tests.support.cloud import APIServer, pod
from tests.support.loops import run_sim

IN_POD = {"KUBERNETES_SERVICE_HOST": "10.9.0.1", "KUBERNETES_SERVICE_PORT": "443", "HOME": "/home"}
POD_ADDRESSES = [f"10.1.0.{number}" for number in range(250)]
KUBECONFIG = """
current-context: b
contexts:
- {name: a, context: {cluster: other, user: other}}
- name: b
  context: {cluster: c, user: u}
clusters:
- name: c
  cluster: {server: "https://10.9.0.1/", certificate-authority: ca.crt}
users:
- name: u
  user: %s
"""


class Site:
    """A host that has the files of a pod, and the API server."""

    def __init__(self, world, server):
        self.server, self.host = server, world.network.add_host("10.0.0.1", name="a")
        self.env = env = make_env(world, self.host, environ=IN_POD)
        self.credentials = Credentials(env.files, env.blocking, env.process, env.environ)
        self.pods = KubernetesProvider(self.credentials.access, functools.partial(make_http_client, env))
        server.pods = [pod("10.1.0.1")]
        self.write(f"{SERVICE_ACCOUNT_DIR}/token", f"{server.token}\n")
        for folder in (SERVICE_ACCOUNT_DIR, "/k"):
            self.write(f"{folder}/ca.crt", server.ca)

    def write(self, path, text, encoding="utf-8"):
        self.env.files.make_dirs(path.rpartition("/")[0])
        self.env.files.write_atomic(path, text.encode(encoding))


def simulate(scenario):
    async def whole(world):
        net = make_env(world, world.network.add_host("10.9.0.1", name="api")).net
        async with APIServer(net, "10.9.0.1") as server:
            await scenario(Site(world, server))

    run_sim(1, whole)


@pytest.mark.parametrize(
    ("how", "in_cluster", "on_host"),
    [
        ({}, "10.1.0.1", "192.168.0.1"),
        ({"phase": "Pending"}, "", ""),
        ({"ready": "False"}, "", ""),
        ({"port": "9301", "host_ip": "fd00::1"}, "10.1.0.1:9301", "[fd00::1]:9301"),
        ({"port": "lan", "ports": [{"name": "lan", "containerPort": 1, "hostPort": 2}]}, "10.1.0.1:1", "192.168.0.1:2"),
        ({"port": "lan", "ports": [{"name": "lan", "containerPort": 1}]}, "10.1.0.1:1", ""),
        ({"port": "none"}, "", ""),
    ],
)
def test_pod_maps_to_join_address(how, in_cluster, on_host):
    assert [pod_address(pod("10.1.0.1", **how), on_host=host_network) for host_network in (False, True)] == [
        in_cluster,
        on_host,
    ]


def test_selectors_and_namespace_are_sent_verbatim():
    async def scenario(site):
        await site.pods({"namespace": "a/b", "label_selector": "app in (a, b),x=y&z", "field_selector": "f!=g"})
        query = {"labelSelector": "app in (a, b),x=y&z", "fieldSelector": "f!=g", "limit": "100"}
        assert site.server.asked == [("/api/v1/namespaces/a%2Fb/pods", query)]

    simulate(scenario)


def test_listing_survives_throttling_and_expired_tokens():
    async def scenario(site):
        def rotate():
            site.server.token = "second-secret"
            site.write(f"{SERVICE_ACCOUNT_DIR}/token", "second-secret")
            return 401, ""

        site.server.pods = list(map(pod, POD_ADDRESSES))
        site.server.trouble = {1: lambda: (429, "Retry-After: 7\r\n"), 3: rotate, 5: lambda: (410, "")}
        started_at = asyncio.get_running_loop().time()
        assert await site.pods({}) == POD_ADDRESSES
        assert 7 <= asyncio.get_running_loop().time() - started_at < 9
        pages = [query.get("continue") for _, query in site.server.asked]
        assert pages == [None, None, "100", "100", "200", None, "100", "200"]

    simulate(scenario)


@pytest.mark.parametrize(("status", "requests"), [(401, 1), (403, 1), (429, RETRIES_MAX + 1)])
def test_denial_includes_server_message(status, requests):
    async def scenario(site):
        site.server.trouble = dict.fromkeys(range(20), lambda: (status, ""))
        with pytest.raises(NetError, match=f"status {status}: refused with {status}"):
            await site.pods({})
        assert len(site.server.asked) == requests

    simulate(scenario)


def test_redirect_is_followed():
    async def scenario(site):
        site.server.trouble = {1: lambda: (307, "Location: /api/v1/namespaces/other/pods?limit=100\r\n")}
        assert await site.pods({}) == ["10.1.0.1"]
        assert [path.split("/")[4] for path, _ in site.server.asked] == ["default", "other"]

    simulate(scenario)


def test_untrusted_server_gets_no_token():
    async def scenario(site):
        site.write(f"{SERVICE_ACCOUNT_DIR}/ca.crt", Authority("other").pem)
        with pytest.raises(NetError, match="unknown authority"):
            await site.pods({})
        assert site.server.asked == []

    simulate(scenario)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("user", ["{token: other-secret}", "{tokenFile: token}"])
def test_kubeconfig_takes_precedence_and_resolves_relative_paths(user, encoding):
    async def scenario(site):
        site.server.token = "other-secret"
        site.write("/k/config", (KUBECONFIG % user).replace("\n", "\r\n"), encoding)
        site.write("/k/token", "other-secret\r\n", encoding)
        assert await site.pods({"kubeconfig": "/k/config"}) == ["10.1.0.1"]

    simulate(scenario)


def test_kubeconfig_may_have_yaml_document_markers():
    async def scenario(site):
        site.server.token = "mine"
        site.write("/k/config", f"---\n{KUBECONFIG % '{token: mine}'}\n---\n")
        assert await site.pods({"kubeconfig": "/k/config"}) == ["10.1.0.1"]

    simulate(scenario)


def test_kubeconfig_files_are_merged_and_first_wins():
    async def scenario(site):
        site.env.environ["KUBECONFIG"] = "/none:/k/mine:/k/config"
        site.server.token = "mine"
        site.write("/k/mine", "users: [{name: u, user: {token: mine}}]")
        site.write("/k/config", KUBECONFIG % "{token: theirs}")
        assert await site.pods({}) == ["10.1.0.1"]

    simulate(scenario)


def test_kubeconfig_client_certificate_is_used():
    async def scenario(site):
        certificate, key = Authority().sign("admin")
        data = {"client-certificate-data": certificate, "client-key-data": key}
        user = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in data.items()})
        site.write("/k/config", KUBECONFIG % user)
        access = await site.credentials.access("/k/config")
        assert (access.material.chain, access.material.key) == (certificates(certificate), key)

    simulate(scenario)


@pytest.mark.parametrize(
    "user",
    ["{token: TOKEN, exec: {apiVersion: v1, command: absent}}", "{token: TOKEN, tokenFile: absent}", "{token:\tTOKEN}"],
)
def test_kubeconfig_token_works_despite_missing_plugin_missing_file_or_tab(user):
    async def scenario(site):
        site.write("/k/config", KUBECONFIG % user.replace("TOKEN", site.server.token))
        assert await site.pods({"kubeconfig": "/k/config"}) == ["10.1.0.1"]

    simulate(scenario)


def test_service_account_is_used_without_kubeconfig_context():
    async def scenario(site):
        site.write("/home/.kube/config", 'apiVersion: v1\ncurrent-context: ""\n')
        assert await site.pods({}) == ["10.1.0.1"]

    simulate(scenario)


def test_exec_plugin_runs_for_each_listing():
    async def scenario(site):
        async def plugin(arguments, _):
            answer = {"kind": "ExecCredential", "status": {"token": site.server.token}}
            return 0, f"{{a warning}}\nRefreshing... {json.dumps(answer, indent=2)}done\n".encode()

        site.host.commands["aws eks get-token"] = plugin
        site.write("/k/config", KUBECONFIG % "{exec: {apiVersion: v1, command: aws, args: [eks, get-token]}}")
        for site.server.token in ("one", "two"):
            assert await site.pods({"kubeconfig": "/k/config"}) == ["10.1.0.1"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (None, "/k/config: no such file"),
        ("", "/k/config has no current-context"),
        ('a: b\ntoken: "HUSH\\q"', "/k/config:2 is not valid YAML"),
        ("HUSH", "/k/config has a value of the wrong type"),
        (KUBECONFIG % "{exec: {apiVersion: v1}}", "/k/config is missing the key 'command'"),
        (
            KUBECONFIG % "{token: REDACTED}",
            "/k/config: token was omitted: export the kubeconfig with `kubectl config view --raw`",
        ),
        ("current-context: x", "/k/config has no context 'x'"),
        (KUBECONFIG % "{auth-provider: {name: oidc}}", "auth-provider is not supported"),
        (KUBECONFIG % "{client-certificate-data: HUSH!}", "client-certificate-data is not valid base64"),
        (KUBECONFIG % "{exec: {apiVersion: v1, command: ./login}}", "/k/./login: no such file"),
    ],
)
def test_invalid_kubeconfig_error_omits_content(text, cause):
    async def scenario(site):
        if text is not None:
            site.write("/k/config", text)
        with pytest.raises(NetError, match=cause) as exc_info:
            await site.pods({"kubeconfig": "/k/config"})
        assert "HUSH" not in str(exc_info.value)

    simulate(scenario)

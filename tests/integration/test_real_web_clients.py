"""The guard against other sites, with real Chromium, Node.js, nginx and curl on both sides of its boundary.

Every host name resolves to the agent's loopback address, where nginx listens too.
"""

import html
import json
import re
import socket
import subprocess
from types import SimpleNamespace

import pytest

from pyconsul_agent.sync import Agent
from tests.support.programs import find_chromium, program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

TIMEOUT_S = 180
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off; client_body_temp_path temp; proxy_temp_path temp;
  fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  server {{
    listen {host}:{port}; root .; default_type text/html;
    location /v1/ {{ proxy_pass http://{host}:{agent}; }}
    location /named/ {{ proxy_pass http://{host}:{agent}/; proxy_set_header Host upstream.example.com:{agent}; }}
    location /kept/ {{
      proxy_pass http://{host}:{agent}/; proxy_set_header Host $http_host; proxy_set_header X-Real-IP $remote_addr;
    }}
  }}
}}
"""
FETCH_ALL = """
async function fetchAll(requests) {
  const results = [];
  for (const [url, options] of requests)
    results.push(await fetch(url, options).then(async (r) => [r.status, await r.text()], () => [0, "blocked"]));
  return JSON.stringify(results);
}
"""
RESOLVE_TO_LOOPBACK = """
const dns = require("node:dns"), lookup = dns.lookup;
dns.lookup = (name, options, callback) => lookup(process.argv[1], options, callback);
"""
QUERY = json.dumps({"Name": "q", "Service": {"Service": "web"}})


@pytest.fixture
def site(tmp_path):
    """An agent with default settings, and an nginx that serves `tmp_path` and passes the API on."""
    with Agent() as agent:
        host = agent.http.host
        with socket.create_server((host, 0)) as listener:
            port = listener.getsockname()[1]
        (tmp_path / "nginx.conf").write_text(NGINX.format(host=host, port=port, agent=agent.http.port))
        with subprocess.Popen([program("nginx"), "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
            try:
                wait_for((tmp_path / "nginx.pid").exists, "nginx listens")
                yield SimpleNamespace(agent=agent, host=host, api_port=agent.http.port, port=port, folder=tmp_path)
            finally:
                nginx.terminate()


def output_of(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=TIMEOUT_S).stdout


def open_in_chromium(site, url):
    """Return the text of a page after its scripts have run."""
    document = output_of(
        *(find_chromium(), "--headless", "--no-sandbox", "--no-proxy-server", "--disable-background-networking"),
        *(f"--user-data-dir={site.folder}/profile", f"--host-resolver-rules=MAP * {site.host}"),
        *("--virtual-time-budget=60000", "--dump-dom", url),
    )
    return html.unescape(re.sub(r"<script>.*</script>|<[^>]*>", "", document, flags=re.DOTALL))


def fetch_in_page(site, host, requests):
    """Return the status and text that each request gets in a page of this host."""
    script = f"{FETCH_ALL} fetchAll({json.dumps(requests)}).then((text) => document.body.textContent = text);"
    (site.folder / "page").write_text(f"<body><script>{script}</script></body>")
    return json.loads(open_in_chromium(site, f"http://{host}:{site.port}/page"))


def test_fetch_in_node_is_served_under_any_name(site):
    api = f"http://consul.example.com:{site.api_port}/v1"
    requests = [
        (f"{api}/catalog/nodes", {}),
        (f"{api}/catalog/nodes", {"headers": {"Accept-Language": "de"}}),
        (f"{api}/kv/a", {"method": "PUT", "body": "1"}),
        (f"{api}/kv/a", {"method": "DELETE"}),
        (f"{api}/discovery-chain/web", {"method": "POST", "body": "{}"}),
        (f"http://consul.example.com:{site.port}/v1/discovery-chain/web", {"method": "POST", "body": "{}"}),
    ]
    script = f"{RESOLVE_TO_LOOPBACK}{FETCH_ALL} fetchAll({json.dumps(requests)}).then(console.log);"
    assert [status for status, _ in json.loads(output_of(program("node"), "-e", script, site.host))] == [200] * len(
        requests
    )


def test_curl_is_served_under_any_name(site):
    curl = (program("curl"), "-sS", "--noproxy", "*", "--connect-to", f"::{site.host}:", "-o", site.folder / "body")
    for path, *flags in (
        ("catalog/nodes",),
        ("catalog/nodes", "-H", "Accept-Language: de"),
        ("catalog/nodes", "--compressed", "-e", "http://wiki.example.com/"),
        ("kv/a", "-X", "PUT", "-d", "1"),
        ("discovery-chain/web", "-d", "{}"),
    ):
        url = f"http://consul.example.com:{site.api_port}/v1/{path}"
        assert output_of(*curl, "-w", "%{http_code}", *flags, url) == "200", flags


def test_page_behind_nginx_uses_its_own_site(site):
    post = {"method": "POST", "body": "{}"}
    served = [
        ("/v1/kv/a", {"method": "PUT", "body": "1"}),
        ("/v1/kv/a", {}),
        ("/v1/kv/a", {"method": "DELETE"}),
        ("/v1/discovery-chain/web", post | {"headers": {"Content-Type": "application/json"}}),
        ("/v1/discovery-chain/web", post | {"headers": {"X-Requested-With": "XMLHttpRequest"}}),
        ("/v1/discovery-chain/web", post | {"headers": {"X-Consul-Token": "any"}}),
        ("/kept/v1/discovery-chain/web", post),
    ]
    ambiguous = [("/v1/discovery-chain/web", post), ("/named/v1/catalog/nodes", {}), ("/named/v1/catalog/nodes", {})]
    *results, bare_post, named, named_again = fetch_in_page(site, "tools.example.com", served + ambiguous)
    assert [status for status, _ in results] == [200] * len(served)
    assert bare_post[0] == 403 and f'allow "http://tools.example.com:{site.port}"' in bare_post[1]
    assert named == named_again
    assert sum("upstream.example.com" in line for line in site.agent.log) == 1
    assert named[0] == 403 and 'add "upstream.example.com" to http_config.allowed_hosts' in named[1]


def test_page_of_another_site_neither_reads_nor_writes(site):
    site.agent.client.kv.put("a", "secret")
    api = f"http://{site.host}:{site.api_port}/v1"
    post = {"method": "POST", "body": QUERY}
    requests = [
        (f"{base}/{path}", options)
        for base in (api, f"http://consul:{site.api_port}/v1", f"http://tools.example.com:{site.port}/v1")
        for path, options in (
            ("kv/a", {}),
            ("kv/a", {"method": "DELETE"}),
            ("kv/b", {"method": "PUT", "body": "1"}),
            ("query", post),
            ("query", post | {"headers": {"Content-Type": "application/json"}}),
            ("query", post | {"headers": {"Content-Type": "application/json"}, "mode": "no-cors"}),
            ("query", post | {"headers": {"X-Requested-With": "XMLHttpRequest"}}),
        )
    ]
    assert [status for status, _ in fetch_in_page(site, "other.example.net", requests)] == [0] * len(requests)
    assert [entry.key for entry in site.agent.client.kv.entries()] == ["a"]
    assert any("http://other.example.net" in line for line in site.agent.log), "its POSTs did arrive"
    assert site.agent.send("GET", "/v1/query").json() == []


@pytest.mark.parametrize(
    ("name", "is_served"), [("nas.home.arpa", True), ("consul.test", True), ("other.example.net", False)]
)
def test_browser_may_use_only_names_that_nobody_can_register(site, name, is_served):
    site.agent.client.kv.put("a", "stored")
    text = open_in_chromium(site, f"http://{name}:{site.api_port}/v1/kv/a?raw")
    assert ("stored" if is_served else f'add "{name}" to http_config.allowed_hosts') in text

"""Local health, and how the agent's routes read the checks in a registration."""

from tests.support.acl_cluster import rule, simulate

REGISTER = "PUT /v1/agent/service/register"


def test_local_health_counts_node_checks_but_shows_them_only_with_node_read():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "web"})
        await api.ok("PUT /v1/agent/check/register", {"Name": "disk", "TTL": "1h"})
        await api.ok("PUT /v1/agent/check/fail/disk?note=private")
        for level in ("read", "deny"):
            token = await api.token(rule("service", "web", "read") + rule("node", "server", level))
            for route in ("id", "name"):
                status, text = await api.said(f"GET /v1/agent/health/service/{route}/web", token=token)
                assert (status, "private" in text) == (503, level == "read")

    simulate(scenario)


def test_check_is_numbered_before_checks_only_with_latest():
    async def scenario(site):
        api = await site.server()
        checks = {"Check": {"Name": "single", "TTL": "1h"}, "Checks": [{"TTL": "1h"}]}
        await api.ok(REGISTER, {"Name": "web", "Port": 80, "Connect": {"SidecarService": checks}, **checks})
        rows = await api.ok("GET /v1/agent/checks")
        assert {rows[f"service:{name}:1"]["Name"] for name in ("web", "web-sidecar-proxy")} == {"single"}

    simulate(scenario)


def test_check_of_zero_values_is_no_check():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "web", "Check": {"HTTP": "", "H2PingUseTLS": False}})
        assert await api.ok("GET /v1/agent/checks") == {}

    simulate(scenario)


def test_sidecar_check_with_an_unknown_status_is_refused():
    async def scenario(site):
        api = await site.server()
        connect = {"SidecarService": {"Check": {"TTL": "1h", "Status": "Critical"}}}
        status, text = await api.said(REGISTER, {"Name": "web", "Port": 80, "Connect": connect})
        assert (status, "Status for checks" in text) == (400, True)

    simulate(scenario)


def test_udp_check_in_the_catalog_has_its_type():
    async def scenario(site):
        api = await site.server()
        check = {"Name": "dns", "Definition": {"UDP": "10.0.0.99:53", "Interval": "5s"}}
        await api.ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.0.0.99", "Check": check})
        assert [row["Type"] for row in await api.ok("GET /v1/health/node/far")] == ["udp"]

    simulate(scenario)

"""Names of intentions behind a namespace and a partition. The texts are those of Consul 1.16.4."""

import json

from tests.sim.single import send, with_agents

PATH = "/v1/connect/intentions"
WEB, DB = "default/default/web", "default/default/db"
NAMESPACES = '"x": Namespaces is a Consul Enterprise feature'
REJECTED_QUERIES = {
    "exact?source=default/x/web&destination=db": f"Invalid SourceNS {NAMESPACES}",
    "exact?source=web&destination=default/x/db": f"Invalid DestinationNS {NAMESPACES}",
    "check?source=default/x/web&destination=db": f"Invalid source namespace {NAMESPACES}",
    "check?source=web&destination=default/x/db": f"Invalid destination namespace {NAMESPACES}",
    "match?by=source&name=default/x/web": f"Invalid match entry namespace {NAMESPACES}",
    "match?by=source&name=x/default/web": (
        'Invalid match entry partition "x": Partitions is a Consul Enterprise feature'
    ),
    "check?source=a/b/c/d&destination=db": "source \"a/b/c/d\" is invalid: input can contain at most two '/'",
}


def test_newer_versions_accept_default_partition_in_name():
    async def scenario(run):
        async def read(target):
            status, text = await send(run, f"{PATH}/{target}", method="GET")
            assert status == 200, text
            return json.loads(text)

        pair = f"source={WEB}&destination={DB}"
        assert await send(run, f"{PATH}/exact?{pair}", {"Action": "deny"}) == (200, "true")
        for source in ("web", WEB, "//web", "Default/DEFAULT/web"):
            assert (await read(f"exact?source={source}&destination=db"))["SourceName"] == "web"
        assert await read(f"check?{pair}") == {"Allowed": False}
        assert (await read(f"match?by=destination&name={DB}"))[DB][0]["SourceName"] == "web"
        for target, text in REJECTED_QUERIES.items():
            assert await send(run, f"{PATH}/{target}", method="GET") == (500, text)
        for other in ("x/default/web", "default/x/web", "peer:p/default/web"):  # Consul writes `web` for the first two
            assert (await send(run, f"{PATH}/exact?source={other}&destination=db", {"Action": "allow"}))[0] == 500
        assert await send(run, f"{PATH}/exact?{pair}", method="DELETE") == (200, "true")
        assert await read(f"check?{pair}") == {"Allowed": True}

    with_agents(scenario, connect={"enabled": True})


def test_match_is_keyed_by_requested_name():
    async def scenario(run):
        assert await send(run, f"{PATH}/exact?source=web&destination=db", {"Action": "deny"}) == (200, "true")
        _, text = await send(run, f"{PATH}/match?by=destination&name=default/db&name=db", method="GET")
        assert {name: len(rows) for name, rows in json.loads(text).items()} == {"default/db": 1, "db": 1}

    with_agents(scenario, connect={"enabled": True})

"""Gossip keys: their files, the operation over all pools, and `/v1/operator/keyring` on a whole cluster."""

import asyncio
import base64
import json
import stat

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.app.settings import client_config, server_config
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress, open_stream
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.runtime.gossip.keyring_file import KeyringFile
from pyconsul_agent.serf.keys import KeyOutcome
from pyconsul_agent.server.endpoints.keyring import Keyrings
from pyconsul_agent.sim.cluster import DATA_DIR, Cluster
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.structs.operator import KeyringResponse
from pyconsul_agent.structs.requests import KeyringRequest, KeyringResponses
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire import msgpack
from tests.support.loops import run_sim
from tests.support.memory_files import MemoryFiles
from tests.support.raft_cluster import Recorder

ONE, TWO, THREE = (bytes([number]) * 16 for number in (1, 2, 3))


def text(key):
    return base64.b64encode(key).decode()


# --- files ---------------------------------------------------------------------------------------------------------


def keyring_file(path, log=None):
    return KeyringFile(RealFiles(), str(path), log or Recorder())


def test_initial_key_and_later_changes_are_persisted(tmp_path):
    path = tmp_path / "serf" / "local.keyring"
    store = keyring_file(path)
    assert store.load(Keyring((ONE,))) == Keyring((ONE,))
    assert path.read_text() == json.dumps([text(ONE)])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    store.save(Keyring((TWO, ONE)))
    assert path.read_text() == f'[\n  "{text(TWO)}",\n  "{text(ONE)}"\n]'
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_keyring_file_overrides_config_with_warning(tmp_path):
    path, log = tmp_path / "local.keyring", Recorder()
    path.write_text(json.dumps([text(TWO), text(ONE)]))
    assert keyring_file(path, log).load(Keyring((ONE,))) == Keyring((TWO, ONE))
    assert keyring_file(path, log).load(None) == Keyring((TWO, ONE))
    assert "keyring doesn't include key" not in str(vars(log))
    assert keyring_file(path, log).load(Keyring((THREE,))) == Keyring((TWO, ONE))
    assert "keyring doesn't include key provided with -encrypt, using keyring" in str(vars(log))


def test_no_file_is_written_without_path_or_keys(tmp_path):
    store = keyring_file("")
    assert store.load(Keyring((ONE,))) == Keyring((ONE,))
    store.save(Keyring((TWO,)))
    assert keyring_file(tmp_path / "local.keyring").load(None) is None
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "data", [b"{", b"{}", b"[1]", b'["x"]', b'["AAAA"]', b"[" * 60000, b"\xff", b"[]" + b" " * 70000, b"null"]
)
def test_invalid_keyring_file_raises_config_error(tmp_path, data):
    path = tmp_path / "local.keyring"
    path.write_bytes(data)
    with pytest.raises(ConfigError, match="keyring file"):
        keyring_file(path).load(Keyring((ONE,)))


def test_keyring_directory_follows_data_dir_and_disable_keyring_file():
    def options(**flags):
        addresses = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False, is_default_route=True)]
        sources = Sources(flags={"data_dir": "/d", **flags})
        return configure(sources, files=MemoryFiles(), interfaces=addresses, hostname="h")

    assert server_config(options(), "id").keyring_dir == client_config(options(), "id").keyring_dir == "/d/serf"
    assert server_config(options(disable_keyring_file=True), "id").keyring_dir == ""


# --- the operation -------------------------------------------------------------------------------------------------


class Pool:
    def __init__(self, name):
        self.name = name
        self.asked = []

    async def key_operation(self, operation, key=b"", *, relay_factor=0):
        self.asked.append((operation, key, relay_factor))
        return KeyOutcome(nodes=2, answers=2, keys={text(ONE): 2}, primary_keys={text(ONE): 2})


def make_keyrings(wan=True, datacenters=("dc1",), elsewhere=None):
    lan, wan_pool = Pool("lan"), Pool("wan") if wan else None
    manager = Keyrings(
        lan, wan_pool, datacenter="dc1", datacenters=lambda: list(datacenters), forward_to_datacenter=elsewhere
    )
    return manager, lan, wan_pool


def operate(keyrings, **request):
    return asyncio.run(keyrings.operate(KeyringRequest(**request), caller=UNRESTRICTED)).responses


def test_wan_is_queried_before_lan_with_decoded_key():
    manager, lan, wan = make_keyrings()
    answers = operate(manager, operation="install", key=text(TWO), relay_factor=3)
    assert [(answer.wan, answer.datacenter, answer.num_nodes, answer.error) for answer in answers] == [
        (True, "dc1", 2, ""),
        (False, "dc1", 2, ""),
    ]
    assert lan.asked == wan.asked == [("install-key", TWO, 3)]
    assert answers[0].keys == {text(ONE): 2}


@pytest.mark.parametrize("request_", [{"local_only": True}, {"forwarded": True}])
def test_local_and_forwarded_requests_query_only_lan(request_):
    manager, lan, wan = make_keyrings(datacenters=("dc1", "dc2"))
    assert [answer.wan for answer in operate(manager, operation="list", **request_)] == [False]
    assert (len(lan.asked), wan.asked) == (1, [])


def test_keyring_request_is_forwarded_once_per_datacenter():
    forwarded_calls = []

    async def elsewhere(datacenter, method, body):
        forwarded_calls.append((datacenter, method, msgpack.decode(KeyringRequest, body).forwarded))
        return msgpack.encode(KeyringResponses(responses=(KeyringResponse(datacenter=datacenter, num_nodes=1),)))

    manager, _, _ = make_keyrings(datacenters=("dc1", "dc2", "dc3"), elsewhere=elsewhere)
    answers = operate(manager, operation="list")
    assert [(answer.wan, answer.datacenter) for answer in answers] == [
        (True, "dc1"), (False, "dc1"), (False, "dc2"), (False, "dc3"),
    ]  # fmt: skip
    assert forwarded_calls == [(name, "Internal.KeyringOperation", True) for name in ("dc2", "dc3")]


def test_invalid_requests_are_rejected():
    manager, lan, _ = make_keyrings()
    answers = operate(manager, operation="use", key="abc")
    assert [answer.error for answer in answers] == ["illegal base64 data at input byte 0"] * 2
    with pytest.raises(RPCError, match="argument error: LocalOnly can only be used for List operations"):
        operate(manager, operation="use", key=text(ONE), local_only=True)
    with pytest.raises(RPCError, match="unknown keyring operation"):
        operate(manager, operation="destroy")
    assert lan.asked == []


# --- a cluster -----------------------------------------------------------------------------------------------------


async def keyring_request(node, method, query="", key=None):
    """Status and body."""
    body = b"" if key is None else json.dumps({"Key": key}).encode()
    reader, writer = await open_stream(node.process.env.net, node.ip, 8500)
    head = f"{method} /v1/operator/keyring{query} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"
    writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    answer = await reader.read(-1)
    writer.close()
    return int(answer.split()[1]), answer.partition(b"\r\n\r\n")[2].decode()


async def list_keys(node):
    status, body = await keyring_request(node, "GET")
    assert status == 200, body
    return {
        ("WAN" if pool["WAN"] else pool["Datacenter"]): (pool["Keys"], pool["NumNodes"]) for pool in json.loads(body)
    }


@pytest.mark.gate
def test_rotated_key_survives_restart_with_old_config():
    async def scenario(world):
        cluster = Cluster(world)
        cluster.add_example_nodes(encrypt=text(ONE), performance={"raft_multiplier": 1})
        cluster.start()
        await cluster.ready()
        server, client = cluster.nodes["server2"], cluster.nodes["client1"]

        async def complete():
            return await list_keys(server) == {"WAN": ({text(ONE): 3}, 3), "dc1": ({text(ONE): 4}, 4)}

        while not await complete():
            await asyncio.sleep(1)
        assert (await keyring_request(client, "GET"))[0] == 200
        for method, key in (("POST", TWO), ("PUT", TWO)):
            assert await keyring_request(server, method, key=text(key)) == (200, "")
        status, body = await keyring_request(server, "DELETE", key=text(TWO))
        assert status == 500
        assert body.startswith("9 errors occurred:\n\t* WAN error: 3/3 nodes reported failure\n\t* server")
        assert "\t* dc1 (LAN) error: 4/4 nodes reported failure\n" in body
        assert body.endswith(": Removing the primary key is not allowed\n\n")
        assert await keyring_request(server, "DELETE", key=text(ONE)) == (200, "")
        assert await list_keys(server) == {"WAN": ({text(TWO): 3}, 3), "dc1": ({text(TWO): 4}, 4)}
        for node, names in ((server, ("local", "remote")), (client, ("local",))):
            for name in names:
                file_content = SimFiles(node.host.disk).read(f"{DATA_DIR}/serf/{name}.keyring")
                assert json.loads(file_content) == [text(TWO)]

        await client.stop()
        client.start()
        await cluster.until(
            "the client is back", lambda: client.running and client.statuses().get("server1") == "alive", 60
        )
        await cluster.stop()

    run_sim(3, scenario)


def test_every_member_reports_disabled_encryption():
    async def scenario(world):
        cluster = Cluster(world)
        cluster.add("node-a", "10.0.0.11", server=True, bootstrap=True)
        cluster.start()
        node = await cluster.ready()
        assert await keyring_request(node, "GET") == (
            500,
            "4 errors occurred:\n\t* WAN error: 1/1 nodes reported failure\n"
            "\t* node-a.dc1: Keyring is empty (encryption not enabled)\n"
            "\t* dc1 (LAN) error: 1/1 nodes reported failure\n"
            "\t* node-a: Keyring is empty (encryption not enabled)\n\n",
        )
        error_template = "2 errors occurred:\n\t* WAN error: {0}\n\t* dc1 (LAN) error: {0}\n\n"
        for method in ("POST", "PUT", "DELETE"):
            problem = error_template.format("illegal base64 data at input byte 0")
            assert await keyring_request(node, method, key="abc") == (500, problem)
        for method, query, message in (
            ("POST", "", "Request decode failed: EOF"),
            ("GET", "?relay-factor=9", "Invalid relay-factor: Relay factor must be in range: [0, 5]"),
            ("GET", "?relay-factor=-1", "Invalid relay-factor: Relay factor must be in range: [0, 5]"),
            ("GET", "?relay-factor=x", 'Error parsing relay factor: strconv.Atoi: parsing "x": invalid syntax'),
            ("GET", "?local-only=x", 'Error parsing local-only: strconv.ParseBool: parsing "x": invalid syntax'),
        ):
            assert await keyring_request(node, method, query) == (400, message)
        message = "Invalid use of local-only: local-only can only be set for list requests"
        assert await keyring_request(node, "POST", "?local-only=true", key=text(ONE)) == (400, message)
        await cluster.stop()

    run_sim(4, scenario)

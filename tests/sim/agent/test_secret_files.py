"""A running agent rereads its secret files, reveals nothing about them, and reads no file for a caller."""

import asyncio
import json

import pytest

from pyconsul_agent.app import auto_reload, config_check
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.support.acl_cluster import ROOT, rule, simulate

CONFIG = "/etc/a.json"
TOKEN_FILE = "/etc/hidden-path"


async def start_with_token_file(site, **flags):
    """Start a server whose default token and service token come from a file, and may read the key `old`."""
    api = await site.server(**flags)
    for key in ("old", "new"):
        await api.ok(f"PUT /v1/kv/{key}", "1")
    secret = await api.token(rule("key", "old", "read") + rule("service", "web", "write"))
    files = api.node.agent._env.files
    files.make_dirs("/etc")
    files.sync_dir("/")
    files.write_atomic(TOKEN_FILE, f"{secret}\n".encode())
    config = {"acl": {"tokens": {"default_file": TOKEN_FILE}}, "service": {"name": "web", "token_file": TOKEN_FILE}}
    files.write_atomic(CONFIG, json.dumps(config).encode())
    await api.node.stop()
    api.node.init_flags["paths"] = (CONFIG,)
    api.node.start()
    await site.cluster.until("it leads", lambda: api.node.is_leader, 20)
    await asyncio.sleep(5)
    assert await readable_keys(api) == ["old"]
    return api, api.node.agent._env.files, secret


async def readable_keys(api):
    return await api.ok("GET /v1/kv/?keys", token="")


def stored_bytes(files, path):
    if not files.is_dir(path):
        return files.read(path)
    return b"".join(stored_bytes(files, f"{path}/{name}") for name in files.list_dir(path))


def test_reload_applies_a_new_secret_and_fails_without_a_change():
    async def scenario(site):
        api, files, _ = await start_with_token_file(site)
        files.write_atomic(TOKEN_FILE, b"")
        status, text = await api.said("PUT /v1/agent/reload")
        assert (status, f"{CONFIG}: acl.tokens.default_file: the file is empty" in text) == (500, True)
        assert await readable_keys(api) == ["old"]
        files.write_atomic(TOKEN_FILE, (await api.token(rule("key", "new", "read"))).encode())
        await api.ok("PUT /v1/agent/reload")
        assert await readable_keys(api) == ["new"]

    simulate(scenario)


def test_auto_reload_watches_secret_files():
    async def scenario(site):
        api, files, _ = await start_with_token_file(site, auto_reload_config=True)
        files.write_atomic(TOKEN_FILE, (await api.token(rule("key", "new", "read"))).encode())
        await asyncio.sleep(2 * auto_reload.INTERVAL_S + 1)
        assert await readable_keys(api) == ["new"]

    simulate(scenario)


def test_lost_secret_file_is_noticed_before_a_restart():
    async def scenario(site):
        api, files, secret = await start_with_token_file(site)
        files.remove(TOKEN_FILE)
        await asyncio.sleep(config_check.CHECK_INTERVAL_S + 1)
        assert "acl.tokens.default_file: the file does not exist" in api.node.agent._config_error()
        files.write_atomic(TOKEN_FILE, secret.encode())
        await asyncio.sleep(config_check.CHECK_INTERVAL_S + 1)
        assert api.node.agent._config_error() == ""

    simulate(scenario)


def test_neither_secret_nor_path_is_shown_or_stored():
    async def scenario(site):
        api, files, secret = await start_with_token_file(site, log_level="TRACE")
        assert len(await api.ok("GET /v1/catalog/service/web")) == 1
        files.remove(TOKEN_FILE)
        shown = [stored_bytes(files, DATA_DIR).decode("latin-1")]
        for line in ("PUT /v1/agent/reload", "GET /v1/agent/self", "GET /v1/agent/services"):
            shown.append((await api.said(line))[1])
        assert [text for text in (*shown, *site.log) if secret in text or TOKEN_FILE in text] == []

    simulate(scenario)


@pytest.mark.parametrize("field", ["token_file", "TokenFile"])
def test_caller_cannot_make_the_agent_read_a_file(field, monkeypatch):
    async def scenario(site):
        api = await site.server()
        files = api.node.agent._env.files
        files.make_dirs("/etc")
        files.write_atomic(TOKEN_FILE, ROOT.encode())
        paths = []
        read = type(files).read

        def noted_read(self, path, **limits):
            paths.append(path)
            return read(self, path, **limits)

        monkeypatch.setattr(type(files), "read", noted_read)
        setting = {field: TOKEN_FILE}
        for kind, body in (
            ("service", setting),
            ("service", {"Check": {"TTL": "1m", **setting}}),
            ("service", {"Port": 80, "Connect": {"SidecarService": setting}}),
            ("check", {"TTL": "1m", **setting}),
        ):
            await api.ask(f"PUT /v1/agent/{kind}/register", {"Name": "web", **body})
        await api.ask("PUT /v1/agent/token/default", setting)
        await api.ok("PUT /v1/agent/reload")
        assert TOKEN_FILE not in paths
        assert TOKEN_FILE.encode() not in stored_bytes(files, DATA_DIR)

    simulate(scenario)

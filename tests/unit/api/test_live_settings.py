"""Live settings, for threads and for asyncio."""

import asyncio
import queue
import subprocess
import sys
import threading

import pytest
from pydantic import AliasChoices, BaseModel, Field
from pydantic_settings import BaseSettings

from pyconsul_agent import ConfigError, Consul, ConsulError, NoAnswer, PermissionDenied, sync
from pyconsul_agent.api import live_settings
from tests.support.waiting import PATIENCE_S, wait_for

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}
READ = 'key_prefix "shop/" { policy = "read" }'


class Database(BaseModel):
    host: str = "localhost"
    password: str = ""


class Shop(BaseModel):
    capacity: int = 1
    database: Database = Database()


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(live_settings, "INITIAL_LOAD_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(live_settings, "SAVE_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(live_settings, "RETRY_S", 0.01)


@pytest.fixture
def client(consul):
    with sync.Consul(consul.url) as client:
        yield client


def test_invalid_value_is_logged_redacted_and_last_good_one_kept(client, caplog):
    changes = queue.SimpleQueue()
    client.kv.put("shop/database/host", "db")
    with client.live_settings(Shop, "shop", on_change=changes.put) as settings:
        assert settings.value == Shop(database=Database(host="db"))
        client.kv.put("shop/capacity", "s3cret")
        assert "shop/capacity" in str(wait_for(lambda: settings.error, "the error"))
        assert settings.value.capacity == 1 and "s3cret" not in caplog.text
        client.kv.put("shop/capacity", "2")
        assert changes.get(timeout=PATIENCE_S) is settings.value
        assert (settings.value.capacity, settings.error, changes.empty()) == (2, None, True)


def test_wait_until_returns_the_changed_value_or_says_why_not(client):
    with client.live_settings(Shop, "shop") as settings:
        client.kv.put("shop/capacity", "2")
        assert settings.wait_until(lambda value: value.capacity == 2, PATIENCE_S) is settings.value
        client.kv.put("shop/capacity", "many")
        wait_for(lambda: settings.error, "the error")
        with pytest.raises(TimeoutError, match=r"within 0\.01 s: .*shop/capacity"):
            settings.wait_until(lambda value: value.capacity == 3, timeout="10ms")


async def test_async_wait_until_returns_the_changed_value(consul):
    async with consul.client.live_settings(Shop, "shop") as settings:
        await consul.kv.put("shop/capacity", "2")
        assert (await settings.wait_until(lambda value: value.capacity > 1, PATIENCE_S)).capacity == 2


def test_precedence_is_keys_then_environment_then_defaults(client, monkeypatch):
    class Settings(BaseSettings, env_prefix="SHOP_"):
        color: str = "default"
        size: str = "default"

    monkeypatch.setenv("SHOP_COLOR", "environment")
    monkeypatch.setenv("SHOP_SIZE", "environment")
    client.kv.put("shop/color", "key")
    assert client.live_settings(Settings, "shop").value.model_dump() == {"color": "key", "size": "environment"}


def test_local_copy_covers_outage_and_invalid_keys(consul, client, tmp_path):
    copy = tmp_path / "new" / "settings.json"
    client.kv.put("shop/capacity", "2")
    client.live_settings(Shop, "shop", local_copy=copy).close()
    assert copy.stat().st_mode & 0o777 == 0o600
    client.kv.put("shop/capacity", "many")
    with pytest.raises(ConfigError, match="shop/capacity"):
        client.live_settings(Shop, "shop")
    with client.live_settings(Shop, "shop", local_copy=copy) as settings:
        assert settings.value.capacity == 2
    consul.kill()
    with client.live_settings(Shop, "shop", local_copy=copy) as settings:
        assert settings.value.capacity == 2 and isinstance(settings.error, NoAnswer)
        consul.restart()
        client.kv.put("shop/capacity", "3")
        wait_for(lambda: settings.value.capacity == 3, "the new value")


def test_outage_error_clears_when_consul_responds(consul, client):
    client.kv.put("shop/capacity", "2")
    with client.live_settings(Shop, "shop") as settings:
        consul.kill()
        assert isinstance(wait_for(lambda: settings.error, "the error"), NoAnswer)
        consul.restart()
        wait_for(lambda: settings.error is None, "the recovery")
        assert settings.value.capacity == 2


@pytest.mark.parametrize("text", [None, "", "[]", '{"prefix": "other/", "keys": {}}', '{"prefix": "shop/", "keys": 1}'])
def test_load_fails_without_consul_or_local_copy(consul, client, tmp_path, text):
    if text is not None:
        (tmp_path / "copy").write_text(text)
    consul.kill()
    with pytest.raises(NoAnswer):
        client.live_settings(Shop, "shop", local_copy=tmp_path / "copy")


def create_token(agent, rules):
    policy = agent.client.acl.create_policy("shop", rules)
    return agent.client.acl.create_token(policies=[policy.name])


@pytest.mark.parametrize("rules", ["", READ + 'key "shop/database/password" { policy = "deny" }'])
def test_unreadable_keys_raise_permission_denied(rules):
    class Settings(BaseSettings):
        database: Database = Database()

    with sync.Agent(acl=ACL) as agent:
        agent.kv.put("shop/database/host", "db")
        agent.kv.put("shop/database/password", "secret")
        with sync.Consul(agent.url, token=create_token(agent, rules).secret) as client:
            with pytest.raises(PermissionDenied, match="may not read"):
                client.live_settings(Shop, "shop")
            with pytest.raises(PermissionDenied, match="may not read"):
                client.settings_source(Settings, "shop")


@pytest.mark.consul(acl=ACL)
def test_dict_with_a_hidden_key_is_not_returned_in_part(consul):
    class Settings(BaseSettings):
        limits: dict[str, int] = {}

    consul.kv.put("shop/limits/anna", "1")
    token = create_token(consul, READ + 'key "shop/limits/bert" { policy = "deny" }')
    with sync.Consul(consul.url, token=token.secret) as client:
        assert client.settings_source(Settings, "shop")() == {"limits": {"anna": "1"}}
        consul.kv.put("shop/limits/bert", "2")
        with pytest.raises(PermissionDenied, match="may not read all keys below shop/"):
            client.live_settings(Settings, "shop")
        with pytest.raises(PermissionDenied, match="may not read all keys below shop/"):
            client.settings_source(Settings, "shop")


@pytest.mark.consul(acl=ACL)
def test_revoked_permission_keeps_last_value(consul):
    consul.kv.put("shop/capacity", "2")
    token = create_token(consul, READ)
    with sync.Consul(consul.url, token=token.secret) as client, client.live_settings(Shop, "shop") as settings:
        consul.client.acl.delete_policy(token.policies[0].id)
        consul.kv.put("shop/capacity", "3")
        wait_for(lambda: consul.kv.put("shop/other", str(id(object()))) and settings.error, "the error")
        assert isinstance(settings.error, PermissionDenied) and settings.value.capacity in (2, 3)


async def test_async_reload_awaits_on_change(consul):
    changes = asyncio.Queue()
    async with Consul(consul.url) as client:
        settings = client.live_settings(Shop, "shop", on_change=changes.put)
        with pytest.raises(ConsulError, match="async with"):
            assert settings.value
        async with settings:
            await client.kv.put("shop/capacity", "2")
            assert (await changes.get()).capacity == settings.value.capacity == 2


FORK = """
import os, sys, time
from pydantic import BaseModel
from pyconsul_agent import sync
class Shop(BaseModel):
    capacity: int = 1
consul = sync.Consul(sys.argv[1])
settings = consul.live_settings(Shop, "shop")
if os.fork() == 0:
    for number in (2, 3):
        consul.kv.put("shop/capacity", str(number))
        end = time.monotonic() + 30
        while settings.value.capacity != number and time.monotonic() < end:
            time.sleep(0.01)
        print(settings.value.capacity, flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.gate
def test_forked_child_receives_changes(consul):
    done = subprocess.run([sys.executable, "-c", FORK, consul.url], capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.stdout == "2\n3\n", done.stderr


def test_blocking_or_exiting_callback_does_not_stop_reloads(client):
    def on_change(value):
        changes.put(value.capacity)
        may_return.wait(PATIENCE_S)
        sys.exit()

    changes, may_return = queue.SimpleQueue(), threading.Event()
    with client.live_settings(Shop, "shop", on_change=on_change) as settings:
        client.kv.put("shop/capacity", "2")
        assert changes.get(timeout=PATIENCE_S) == 2
        client.kv.put("shop/capacity", "3")
        wait_for(lambda: settings.value.capacity == 3, "the new value")
        assert changes.empty()
        may_return.set()
        assert changes.get(timeout=PATIENCE_S) == 3


async def test_hung_disk_blocks_neither_reloads_nor_loop(consul, tmp_path, monkeypatch, caplog):
    def save_late(copy, document):
        saves.put((disk_works.wait(PATIENCE_S), document["keys"]))

    saves, disk_works, changes = queue.SimpleQueue(), threading.Event(), asyncio.Queue()
    monkeypatch.setattr(live_settings.LocalCopy, "save", save_late)
    monkeypatch.setattr(live_settings, "SAVE_TIMEOUT_S", 0.05)
    async with (
        Consul(consul.url) as client,
        client.live_settings(Shop, "shop", local_copy=tmp_path / "copy", on_change=changes.put),
    ):
        for capacity in (2, 3):
            await client.kv.put("shop/capacity", str(capacity))
            assert (await changes.get()).capacity == capacity
    disk_works.set()
    assert [saves.get(timeout=PATIENCE_S) for _ in range(2)] == [(True, {}), (True, {"shop/capacity": "3"})]
    assert caplog.text.count("has not been saved") == 1


@pytest.mark.parametrize("remaining", [None, "shop/", "shop/locks/nightly", "shop/database/notes"])
def test_settings_and_local_copy_survive_deletion_of_all_keys(client, tmp_path, caplog, remaining):
    copy = tmp_path / "copy"
    if remaining is not None:
        client.kv.put(remaining, "")
    client.kv.put("shop/capacity", "2")
    with client.live_settings(Shop, "shop", local_copy=copy) as running:
        client.kv.delete("shop/capacity")
        assert "disappeared" in str(wait_for(lambda: running.error, "the error"))
        assert len(caplog.messages) == 1
        with client.live_settings(Shop, "shop", local_copy=copy) as new:
            assert running.value.capacity == new.value.capacity == 2 and "disappeared" in str(new.error)
            client.kv.put("shop/database/host", "db")
            wait_for(lambda: running.error is None and new.error is None, "the recovery")
            assert running.value == new.value == Shop(database=Database(host="db"))


def test_empty_prefix_uses_defaults_without_overwriting_local_copy(client, tmp_path, caplog):
    copy = tmp_path / "copy"
    client.kv.put("shop/capacity", "2")
    client.live_settings(Shop, "shop", local_copy=copy).close()
    with client.live_settings(Shop, "shpo", local_copy=copy) as settings:
        assert (settings.value, settings.error) == (Shop(), None)
    assert caplog.text.count("no key under shpo/ matches a field of Shop") == 1
    assert "shop/capacity" in copy.read_text()


def test_keys_that_match_no_field_are_not_decoded_or_compared(client):
    class Aliased(Shop):
        color: str = Field("blue", validation_alias=AliasChoices("colour", "theme/color"))
        limits: dict[str, int] = Field(default_factory=dict)

    for key in ("logo", "LOGO", "database/client.p12", "capacity/chart"):
        client.kv.put(f"shop/{key}", b"\xff\xfe")
    for key, value in {"capacity": "2", "theme/color": "red", "limits/a": "3"}.items():
        client.kv.put(f"shop/{key}", value)
    with client.live_settings(Aliased, "shop") as settings:
        assert (settings.value.capacity, settings.value.color, settings.value.limits) == (2, "red", {"a": 3})


@pytest.mark.consul(acl=ACL)
def test_hidden_key_raises_permission_denied_only_if_model_could_use_it(consul):
    class Limits(BaseModel):
        limits: dict[str, int] = Field(default_factory=dict)

    class Secrets(BaseModel):
        secrets: Database = Database()

    consul.kv.put("shop/secrets/password", "secret")
    token = create_token(consul, READ + 'key "shop/secrets/password" { policy = "deny" }')
    with sync.Consul(consul.url, token=token.secret) as client, client.live_settings(Shop, "shop") as settings:
        consul.kv.put("shop/capacity", "2")
        wait_for(lambda: settings.value.capacity == 2, "the new value")
        for model in (Limits, Secrets):
            with pytest.raises(PermissionDenied):
                client.live_settings(model, "shop")


@pytest.mark.consul(acl=ACL)
def test_local_copy_allows_start_with_unknown_token(consul, tmp_path, monkeypatch):
    consul.kv.put("shop/capacity", "2")
    consul.client.live_settings(Shop, "shop", local_copy=tmp_path / "copy").close()
    (tmp_path / "token").write_text("00000000-1111-2222-3333-444444444444")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(tmp_path / "token"))
    with (
        sync.Consul(consul.url) as client,
        client.live_settings(Shop, "shop", local_copy=tmp_path / "copy") as settings,
    ):
        assert settings.value.capacity == 2 and isinstance(settings.error, PermissionDenied)
        (tmp_path / "token").write_text(ROOT_TOKEN)
        wait_for(lambda: settings.error is None, "the recovery")

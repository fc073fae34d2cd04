"""The agent's own tokens: which one counts for what, and which outlive the process."""

import asyncio
import json

import pytest

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.agent.token_file import FILE_NAME, TokenFile, load_tokens
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError


async def run_inline(work):
    return work()


def token_file(own, folder, *, keeps=True):
    return TokenFile(own, RealFiles(), run_inline, str(folder), persist=keeps)


def test_token_slots_fall_back_to_default():
    tokens = OwnTokens({"default": "d"})
    assert (tokens.default, tokens.agent, tokens.dns, tokens.registration) == ("d",) * 4
    assert (tokens.recovery, tokens.replication) == ("", "")
    tokens = OwnTokens({"default": "d", "agent": "a", "dns": "n", "registration": "r"}, {"agent": "given"})
    assert (tokens.default, tokens.agent, tokens.dns, tokens.registration) == ("d", "given", "n", "r")


def test_no_secret_is_printed():
    assert repr(OwnTokens({"default": "s3cret"}, {"agent": "s3cret2"})) == "OwnTokens(default, agent)"


def test_watchers_are_notified_only_on_change():
    tokens, notifications = OwnTokens({"default": "d"}), []
    tokens.watch(lambda: notifications.append(tokens.default))
    tokens.set_secret("default", "d")
    tokens.set_secret("default", "new")
    tokens.configure({"default": "new"}, keep_runtime_secrets=False)
    assert notifications == ["new"]


def test_persisted_token_overrides_config_after_restart(tmp_path):
    tokens = OwnTokens({"default": "configured", "agent": "a"})
    file = token_file(tokens, tmp_path)
    asyncio.run(file.set_secret("default", "given"))
    asyncio.run(file.set_secret("recovery", "r"))
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600
    assert json.loads((tmp_path / FILE_NAME).read_text()) == {"agent_master": "r", "default": "given"}
    after = OwnTokens({"default": "configured"}, load_tokens(RealFiles(), str(tmp_path)))
    assert (after.default, after.recovery) == ("given", "r")


def test_empty_token_falls_back_to_config_on_restart(tmp_path):
    tokens = OwnTokens({"default": "configured"})
    asyncio.run(token_file(tokens, tmp_path).set_secret("default", ""))
    assert tokens.default == ""
    assert load_tokens(RealFiles(), str(tmp_path)) == {}
    tokens.configure({"default": "configured"}, keep_runtime_secrets=True)
    assert tokens.default == "configured"


def test_reload_resets_tokens_without_persistence(tmp_path):
    tokens = OwnTokens({"default": "configured"})
    asyncio.run(token_file(tokens, tmp_path, keeps=False).set_secret("default", "given"))
    assert tokens.default == "given"
    assert not (tmp_path / FILE_NAME).exists()
    tokens.configure({"default": "configured"}, keep_runtime_secrets=False)
    assert tokens.default == "configured"


def test_token_is_not_applied_if_saving_fails(tmp_path):
    tokens = OwnTokens({"default": "configured"})
    file = token_file(tokens, tmp_path / "missing")
    with pytest.raises(OSError, match="missing"):
        asyncio.run(file.set_secret("default", "given"))
    assert tokens.default == "configured"


@pytest.mark.parametrize("text", ["", " \r\n"])
def test_empty_file_has_no_tokens(tmp_path, text):
    (tmp_path / FILE_NAME).write_text(text)
    assert load_tokens(RealFiles(), str(tmp_path)) == {}


@pytest.mark.parametrize("text", ["{", "[]", '{"default": 1}', "[" * 10_000])
def test_corrupt_file_stops_agent_without_leaking_secret(tmp_path, text):
    (tmp_path / FILE_NAME).write_text(text)
    with pytest.raises(ConfigError, match="cannot be read"):
        load_tokens(RealFiles(), str(tmp_path))

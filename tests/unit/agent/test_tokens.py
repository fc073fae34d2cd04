"""The agent's own tokens: which one counts for what, and which outlive the process."""

import asyncio
import json

import pytest

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.agent.token_file import FILE_NAME, TokenFile, load_tokens
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.errors import ConfigError


async def at_once(work):
    return work()


def token_file(own, folder, *, keeps=True):
    return TokenFile(own, RealFiles(), at_once, str(folder), persist=keeps)


def test_token_slots_fall_back_to_default():
    own = OwnTokens({"default": "d"})
    assert (own.default, own.agent, own.dns, own.registration) == ("d",) * 4
    assert (own.recovery, own.replication) == ("", "")
    own = OwnTokens({"default": "d", "agent": "a", "dns": "n", "registration": "r"}, {"agent": "given"})
    assert (own.default, own.agent, own.dns, own.registration) == ("d", "given", "n", "r")


def test_no_secret_is_printed():
    assert repr(OwnTokens({"default": "s3cret"}, {"agent": "s3cret2"})) == "OwnTokens(default, agent)"


def test_watchers_are_notified_only_on_change():
    own, heard = OwnTokens({"default": "d"}), []
    own.watch(lambda: heard.append(own.default))
    own.set_secret("default", "d")
    own.set_secret("default", "new")
    own.configure({"default": "new"}, keep_given=False)
    assert heard == ["new"]


def test_persisted_token_overrides_config_after_restart(tmp_path):
    own = OwnTokens({"default": "configured", "agent": "a"})
    file = token_file(own, tmp_path)
    asyncio.run(file.set_secret("default", "given"))
    asyncio.run(file.set_secret("recovery", "r"))
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600
    assert json.loads((tmp_path / FILE_NAME).read_text()) == {"agent_master": "r", "default": "given"}
    after = OwnTokens({"default": "configured"}, load_tokens(RealFiles(), str(tmp_path)))
    assert (after.default, after.recovery) == ("given", "r")


def test_empty_token_falls_back_to_config_on_restart(tmp_path):
    own = OwnTokens({"default": "configured"})
    asyncio.run(token_file(own, tmp_path).set_secret("default", ""))
    assert own.default == ""
    assert load_tokens(RealFiles(), str(tmp_path)) == {}
    own.configure({"default": "configured"}, keep_given=True)
    assert own.default == "configured"


def test_reload_resets_tokens_without_persistence(tmp_path):
    own = OwnTokens({"default": "configured"})
    asyncio.run(token_file(own, tmp_path, keeps=False).set_secret("default", "given"))
    assert own.default == "given"
    assert not (tmp_path / FILE_NAME).exists()
    own.configure({"default": "configured"}, keep_given=False)
    assert own.default == "configured"


def test_token_is_not_applied_if_saving_fails(tmp_path):
    own = OwnTokens({"default": "configured"})
    file = token_file(own, tmp_path / "missing")
    with pytest.raises(OSError, match="missing"):
        asyncio.run(file.set_secret("default", "given"))
    assert own.default == "configured"


@pytest.mark.parametrize("text", ["", " \r\n"])
def test_empty_file_has_no_tokens(tmp_path, text):
    (tmp_path / FILE_NAME).write_text(text)
    assert load_tokens(RealFiles(), str(tmp_path)) == {}


@pytest.mark.parametrize("text", ["{", "[]", '{"default": 1}', "[" * 10_000])
def test_corrupt_file_stops_agent_without_leaking_secret(tmp_path, text):
    (tmp_path / FILE_NAME).write_text(text)
    with pytest.raises(ConfigError, match="cannot be read"):
        load_tokens(RealFiles(), str(tmp_path))

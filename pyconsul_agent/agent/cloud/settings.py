"""Parses and validates cloud auto-join strings in go-discover syntax. Error messages never include secrets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec

from pyconsul_agent.query.bexpr.unquote import unquote
from pyconsul_agent.wire.cloud_join import EXEC_PREFIX, NON_SECRET_KEYS, SECRET_KEYS, tokenize
from pyconsul_agent.wire.go.gotypes import parse_bool
from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp

Settings = Mapping[str, str]

AWS_CHOICES = {"service": ("ec2", "ecs"), "addr_type": ("private_v4", "public_v4", "public_v6")}
"""The allowed values for `provider=aws`. The first is the default, and also replaces an unknown value."""
MODULE_BY_EXTRA = {"aws": "botocore", "k8s": "yaml"}
"""The module that each extra installs."""


def parse(text: str) -> dict[str, str]:
    """Parse `key=value key="a value"`.

    Raises ValueError, which identifies a pair by number because a stray word may be part of a secret.
    """
    tokens = tokenize(text)
    settings = {}
    for number, offset in enumerate(range(0, len(tokens), 3), 1):
        key, equals, value = [*tokens[offset : offset + 3], "", ""][:3]
        if key == "=" and not tokens[offset - 1].startswith('"') and len(tokens[offset - 1].split()) > 1:
            raise ValueError(f"pair {number - 1} is followed by a line break or a tab: separate pairs with spaces")
        if key == "=":
            raise ValueError(f'the value of pair {number - 1} has an equals sign and needs quotes: key="a=b"')
        if equals != "=":
            raise ValueError(f"pair {number} has no '='; a value with a space needs quotes: key=\"a b\"")
        if value in ("", "="):
            raise ValueError(f"pair {number} has no value")
        try:
            key, value = _unquote_word(key), _unquote_word(value)
        except ValueError:
            raise ValueError(f"pair {number} has unbalanced quotes or an unknown escape") from None
        if key in settings:
            raise ValueError(f"pair {number} repeats a key")
        settings[key] = value
    return settings


def _unquote_word(word: str) -> str:
    if not word.startswith('"'):
        return word
    if len(word) < 2 or not word.endswith('"'):
        raise ValueError
    return unquote(word)


def parse_settings(text: str) -> Settings:
    """Parse an auto-join string and verify that it can be used on this host. Raises ValueError."""
    if text.startswith(EXEC_PREFIX):
        return _settings_of_command(text.removeprefix(EXEC_PREFIX))
    settings = parse(text)
    provider = settings.get("provider", "")
    if not provider:
        raise ValueError("the auto-join string has no provider=")
    if provider not in NON_SECRET_KEYS:
        raise ValueError(f"provider={provider} is not supported: use {', '.join(NON_SECRET_KEYS)}, or exec=COMMAND")
    if provider == "aws":
        if not settings.get("tag_key"):
            raise ValueError("provider=aws needs tag_key and tag_value")
        if bool(settings.get("access_key_id")) != bool(settings.get("secret_access_key")):
            raise ValueError("provider=aws needs both access_key_id and secret_access_key, or neither")
    elif provider == "azure":
        _validate_azure(settings)
    elif provider == "gce":
        if not settings.get("tag_value"):
            raise ValueError("provider=gce needs tag_value")
        zone_matcher(settings)
    else:
        try:
            parse_bool(settings.get("host_network") or "false")
        except ValueError:
            raise ValueError("host_network must be true or false") from None
    if provider == "aws" or (provider == "k8s" and settings.get("kubeconfig")):
        require_extra(provider)
    return settings


def _settings_of_command(command: str) -> Settings:
    if not command.split():
        raise ValueError("exec= needs a command")
    if "=" in command.split()[0]:
        raise ValueError(
            "exec= does not use a shell, so its first word cannot set a variable: start with env, or use a script"
        )
    if "\0" in command:
        raise ValueError("the exec= command contains a NUL character")
    return {"provider": "exec", "command": command}


def _validate_azure(settings: Settings) -> None:
    tag_keys = {"tag_name", "tag_value"}
    scale_set_keys = {"resource_group", "vm_scale_set"}
    set_keys = {key for key in tag_keys | scale_set_keys if settings.get(key)}
    if set_keys not in (tag_keys, scale_set_keys):
        raise ValueError("provider=azure needs either tag_name and tag_value, or resource_group and vm_scale_set")


def zone_matcher(settings: Settings) -> Callable[[str], bool]:
    """Return a predicate that matches zone names for `provider=gce`. The whole name must match. Raises ValueError."""
    pattern = settings.get("zone_pattern") or ".*"
    try:
        compile_regexp(pattern)  # so that an error quotes only what the operator wrote
        return compile_regexp(f"^(?:{pattern})$").matches
    except BadRegexp as error:
        raise ValueError(f"zone_pattern: {error}") from None


def require_extra(provider: str) -> None:
    """Raise ValueError if the provider's extra is not installed. Nothing is imported."""
    if find_spec(MODULE_BY_EXTRA[provider]) is None:
        feature = "provider=aws" if provider == "aws" else "using a kubeconfig with provider=k8s"
        raise ValueError(f"{feature} needs the extra '{provider}': pip install 'pyconsul-agent[{provider}]'")


def effective_choice(settings: Settings, key: str) -> str:
    """Return the effective value of a key in `AWS_CHOICES`."""
    return settings[key] if settings.get(key) in AWS_CHOICES[key] else AWS_CHOICES[key][0]


def ignored_settings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each setting that is ignored, as in Consul, or is probably a mistake."""
    provider = settings["provider"]
    if provider == "exec":
        if any(character in settings["command"] for character in "\"'|$"):
            yield "exec= does not use a shell, so quotes, pipes and variables are passed literally: use a script"
        return
    if provider == "azure" and settings.get("secret_access_key", "").startswith("'"):
        yield 'the single quotes in secret_access_key are part of its value: use double quotes, as in key="value"'
    if provider == "gce" and settings.get("zone_pattern", "").endswith("-*"):
        yield "zone_pattern is a regular expression: end it with -.* to match all zones of a region"
    for key in sorted(settings.keys() - {"provider", *NON_SECRET_KEYS[provider], *SECRET_KEYS[provider]}):
        yield f"provider={provider} does not support the key {key}; ignoring it"
    for key in NON_SECRET_KEYS[provider]:
        if settings.get(key, "").startswith("'"):
            yield f'the single quotes in {key} are part of its value: use double quotes, as in key="value"'
    if provider == "aws" and "tag_value" not in settings:
        yield "provider=aws has no tag_value, so it finds only tags whose value is empty"
    if provider == "aws":
        for key in AWS_CHOICES:
            if settings.get(key) and settings[key] != (fallback := effective_choice(settings, key)):
                yield f"{key}={settings[key]} is not one of {', '.join(AWS_CHOICES[key])}, so {fallback} is used"
    if (
        provider == "aws"
        and settings.get("service") == "ecs"
        and effective_choice(settings, "addr_type") != "private_v4"
    ):
        yield "service=ecs only supports addr_type=private_v4; using that instead"

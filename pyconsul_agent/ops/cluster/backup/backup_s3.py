"""Validates `backup.s3` and converts it to bucket settings. Error messages never include secrets."""

from __future__ import annotations

import re
from importlib.util import find_spec
from urllib.parse import urlsplit

from pyconsul_agent.config.options import Options, S3Options
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConfigError, format_os_error
from pyconsul_agent.primitives.record import fields

CA_FILE_BYTES_MAX = 1024 * 1024
PREFIX_BYTES_MAX = 512


def copies_backups(options: Options) -> bool:
    """Return whether `backup.s3` applies. An enrolled client ignores it, so it can share the servers' configuration."""
    return options.backup.s3 != S3Options() and (options.server or options.enrolled is None)


def check_s3(options: Options) -> None:
    """Raise ConfigError if the `backup.s3` settings are unusable."""
    if not copies_backups(options):
        return
    s3 = options.backup.s3
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]{0,254}", s3.bucket, re.ASCII):
        raise ConfigError("backup.s3.bucket must be the name of a bucket, without s3:// or a path")
    parts = s3.prefix.strip("/").split("/") if s3.prefix.strip("/") else []
    if {"", ".", ".."} & set(parts) or not s3.prefix.isprintable() or len(s3.prefix.encode()) > PREFIX_BYTES_MAX:
        raise ConfigError(f"backup.s3.prefix must be a path such as consul/dc1, of at most {PREFIX_BYTES_MAX} bytes")
    if s3.region and not re.fullmatch(r"[A-Za-z0-9]+(?:-+[A-Za-z0-9]+)*", s3.region):
        raise ConfigError("backup.s3.region must be a name such as eu-west-1")
    if s3.endpoint and not _is_endpoint(s3.endpoint):
        raise ConfigError("backup.s3.endpoint must be a URL such as https://s3.example.com:9000, without credentials")
    if s3.ca_file and s3.endpoint.lower().startswith("http://"):
        raise ConfigError("backup.s3.ca_file needs an endpoint with https://")
    _check_credentials(s3)
    if not options.backup.interval:
        raise ConfigError("backup.s3 has nothing to copy while backup.interval is 0: remove one of them")
    if find_spec("botocore") is None:
        raise ConfigError(
            "backup.s3 needs the extra 'aws': run `scripts/install -with botocore` if you installed pyconsul "
            "with that script, or `pip install 'pyconsul-agent[aws]'` otherwise"
        )


def _is_endpoint(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_address = bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return has_address and url.scheme in ("http", "https") and not re.search(r"[@?#\s]", text)


def _check_credentials(s3: S3Options) -> None:
    if bool(s3.access_key_id) != bool(s3.secret_access_key) or (s3.session_token and not s3.access_key_id):
        raise ConfigError("backup.s3 needs both access_key_id and secret_access_key, or no credentials at all")
    for key in ("access_key_id", "secret_access_key", "session_token"):
        value = getattr(s3, key)
        if value != value.strip() or not value.isprintable():
            raise ConfigError(f"backup.s3.{key} has a line break or surrounding spaces: remove them")


def ca_file_problem(options: Options, files: Files) -> str | None:
    """Return why `backup.s3.ca_file` cannot be used on this machine, or None."""
    path = options.backup.s3.ca_file
    if not (path and copies_backups(options)):
        return None
    try:
        content = files.read(path, bytes_max=CA_FILE_BYTES_MAX)
    except OSError as error:
        return f"backup.s3.ca_file: cannot {format_os_error(error, 'open')}"
    if b"-----BEGIN CERTIFICATE-----" not in content:
        return f"backup.s3.ca_file: {path} has no certificate in PEM format, or contains non-ASCII characters"
    return None


def check_ca_file(options: Options, files: Files) -> None:
    """Raise ConfigError if `backup.s3.ca_file` cannot be used. This runs at startup, before the join token is used."""
    if problem := ca_file_problem(options, files):
        raise ConfigError(problem)


def bucket_settings(options: Options) -> dict[str, object]:
    """Return the settings for `S3Bucket`."""
    s3 = options.backup.s3
    prefix = s3.prefix.strip("/")
    return {field.name: getattr(s3, field.name) for field in fields(S3Options)} | {"prefix": prefix and f"{prefix}/"}

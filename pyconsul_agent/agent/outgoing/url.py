"""Parses the URL of an outgoing request as Go's client does, with the same error messages. Performs no I/O."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from urllib.parse import quote, unquote, urljoin, urlsplit

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record

DEFAULT_PORTS = {"http": 80, "https": 443}
_CONTROL_CHARACTER = patterns.pattern(r"[\x00-\x1f\x7f]")
_SAFE_CHARACTERS = "!#$%&'()*+,/:;=?@[]~"
"""The characters that are not percent-encoded in a request target."""


class BadURL(ValueError):
    """The URL cannot be requested. The message gives the reason."""


class URL(Record):
    """A parsed HTTP or HTTPS URL."""

    text: str
    scheme: str
    host: str
    port: int
    authority: str
    """The host and port as written in the URL, for the Host header."""
    target: str
    """The request target: the path and the query string."""
    credentials: str
    """The Authorization header for the URL's user and password, or "" if it has none."""

    def join(self, location: str) -> URL:
        """Resolve a redirect's location against this URL. Raises BadURL."""
        return parse(urljoin(self.text, location))


def parse(text: str, default_ports: Mapping[str, int] = DEFAULT_PORTS) -> URL:
    """Parse a URL whose scheme is a key of `default_ports`. Raises BadURL."""
    if _CONTROL_CHARACTER.search(text):
        raise BadURL("net/url: invalid control character in URL")
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError as error:
        # Python's error quotes the offending part, which may belong to a password.
        raise BadURL("invalid host or port, or a password that is not escaped" if "@" in text else str(error)) from None
    if parts.scheme not in default_ports:
        if not parts.scheme and ":" in text.partition("/")[0]:
            raise BadURL("first path segment in URL cannot contain colon: http:// is missing")
        raise BadURL(f'unsupported protocol scheme "{parts.scheme}"')
    authority = parts.netloc.rpartition("@")[2]
    if not authority:
        raise BadURL("http: no Host in request URL")
    host = unquote(parts.hostname or "127.0.0.1")
    if not host.isascii():
        try:
            ascii_host = host.encode("idna").decode("ascii")
        except UnicodeError:
            raise BadURL(f"invalid host {host}") from None
        host, authority = ascii_host, authority.lower().replace(host, ascii_host)
    target = quote(parts.path or "/", safe=_SAFE_CHARACTERS) + (
        f"?{quote(parts.query, safe=_SAFE_CHARACTERS)}" if parts.query else ""
    )
    return URL(
        text,
        parts.scheme,
        host,
        port or default_ports[parts.scheme],
        authority,
        target,
        _basic_auth_header(parts.netloc),
    )


def _basic_auth_header(netloc: str) -> str:
    userinfo, separator, _ = netloc.rpartition("@")
    if not separator:
        return ""
    name, _, password = userinfo.partition(":")
    return "Basic " + b64encode(f"{unquote(name)}:{unquote(password)}".encode()).decode("ascii")

"""Auth methods of type `jwt`: validates their configuration and a token's claims, and derives the identity. Pure.

Texts and the order of questions are Consul's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from pyconsul_agent import patterns
from pyconsul_agent.acl.logins.identity import Identity
from pyconsul_agent.acl.logins.jws import json_object
from pyconsul_agent.structs.acl_logins import JWTConfig, JWTFields
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.mapstructure import decode

ALGORITHMS = frozenset(f"{family}{size}" for family in ("RS", "ES", "PS") for size in (256, 384, 512))
CLAIM_LEEWAY_S = 150
"""What a token lasts, or was good before, that does not say it."""
CLOCK_LEEWAY_S = 60
"""How far clocks may differ."""
GOOGLE = "https://accounts.google.com"
"""The one provider whose tokens may name it without the scheme."""
_NUMBER = patterns.pattern(r"-?(0|[1-9][0-9]{0,18})(\.[0-9]+)?")
FAILED = "square/go-jose/jwt: validation failed"
ONE_SOURCE = "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\""


def config_of(form: type[Any], given: Mapping[str, Any] | None) -> Any:
    """The `Config` of an auth method as a struct. Raises ValueError."""
    try:
        config, unused = decode(form, dict(given or {}))
        if unused:
            raise ValueError(f"1 error(s) decoding:\n\n* '' has invalid keys: {', '.join(sorted(unused))}")
    except ValueError as error:
        raise ValueError(f"error decoding config: {error}") from None
    return config


def check(config: JWTConfig) -> None:
    """Raises ValueError for what needs no keys to be known as wrong."""
    sources = (config.oidc_discovery_url, config.jwt_validation_pub_keys, config.jwks_url)
    if sum(1 for source in sources if source) != 1:
        raise ValueError(ONE_SOURCE)
    if config.jwks_ca_cert and not config.jwks_url:
        raise ValueError("'JWKSCACert' should not be set unless 'JWKSURL' is set")
    if config.oidc_discovery_ca_cert and not config.oidc_discovery_url:
        raise ValueError("'OIDCDiscoveryCACert' should not be set unless 'OIDCDiscoveryURL' is set")
    for algorithm in config.jwt_supported_algs or ():
        if algorithm not in ALGORITHMS:
            raise ValueError(f"Invalid supported algorithm: {algorithm}")
    for name, mappings in (("ClaimMappings", config.claim_mappings), ("ListClaimMappings", config.list_claim_mappings)):
        for target, count in Counter((mappings or {}).values()).items():
            if count > 1:
                raise ValueError(f"{name} contains multiple mappings for key {quote(target)}")


# --- claims -------------------------------------------------------------------------------------------------------


def claims_of(payload: bytes, *, unique: bool = False) -> dict[str, Any]:
    """The claims of a token; with `unique` none may stand twice. Raises ValueError."""
    claims = json_object(payload, unique=unique)
    if claims is None:
        raise ValueError("failed to unmarshal claims: they are not a JSON object")
    return claims


def check_claims(config: JWTConfig, claims: Mapping[str, Any], now_s: float) -> None:
    """Raises ValueError for a token that is not good, or not for us, or not now."""
    is_discovered = bool(config.oidc_discovery_url)
    for name in ("iss", "sub", "nonce", "at_hash") if is_discovered else ("iss", "sub", "jti"):
        if not isinstance(claims.get(name), str | None):
            raise ValueError(f"failed to unmarshal claims: {name} is not a string")
    audiences = _audiences(claims, may_be_null=is_discovered)
    problem: str | None
    if not _is_of_issuer(config, claims.get("iss")):
        problem = f"{FAILED}, invalid issuer claim (iss)"
    else:
        problem = _id_token_time_problem(claims, now_s) if is_discovered else _time_problem(config, claims, now_s)
    problem = problem or _audience_problem(config, audiences)
    if problem:
        raise ValueError(f"error validating claims: {problem}")


def _is_of_issuer(config: JWTConfig, given: str | None) -> bool:
    if config.oidc_discovery_url == GOOGLE and given == GOOGLE.removeprefix("https://"):
        return config.bound_issuer in ("", GOOGLE, given)
    # compat: with discovery Consul passes over BoundIssuer.
    return all(issuer in ("", given) for issuer in (config.bound_issuer, config.oidc_discovery_url))


def _time_problem(config: JWTConfig, claims: Mapping[str, Any], now_s: float) -> str | None:
    """With static keys and JWKS: one time is enough, the leeways make the others."""
    issued, begins, ends = (_instant(claims.get(name), name) for name in ("iat", "nbf", "exp"))
    if not (issued or begins or ends):
        raise ValueError("no issue time, notbefore, or expiration time encoded in token")
    ends = ends or max(issued, begins) + _leeway(config.expiration_leeway, CLAIM_LEEWAY_S)
    begins = begins or issued or ends - _leeway(config.not_before_leeway, CLAIM_LEEWAY_S)
    skew = _leeway(config.clock_skew_leeway, CLOCK_LEEWAY_S)
    if now_s + skew < begins:
        return f"{FAILED}, token not valid yet (nbf)"
    if now_s - skew > ends:
        return f"{FAILED}, token is expired (exp)"
    if now_s + skew < issued:
        return "square/go-jose/jwt: validation field, token issued in the future (iat)"
    return None


def _id_token_time_problem(claims: Mapping[str, Any], now_s: float) -> str | None:
    """With discovery: good until `exp` and never without it, whatever the leeways say. Times may be quoted."""
    times = {}
    for name in ("iat", "nbf", "exp"):
        value = claims.get(name, 0)
        if value is None and name != "nbf":
            raise ValueError(f"failed to unmarshal claims: {name} is not a time")
        times[name] = _instant(float(value) if isinstance(value, str) and _NUMBER.fullmatch(value) else value, name)
    if times["exp"] < now_s:
        return "oidc: token is expired" if times["exp"] else "oidc: token is expired: it has no exp"
    if now_s + CLOCK_LEEWAY_S < times["nbf"]:
        return "oidc: current time before the nbf (not before) time"
    return None


def _audiences(claims: Mapping[str, Any], *, may_be_null: bool) -> list[str]:
    given = claims.get("aud", [])
    audiences = given if isinstance(given, list) else [given]
    if not all(isinstance(each, str) or (each is None and may_be_null) for each in audiences):
        raise ValueError("failed to unmarshal claims: aud is neither text nor a list of texts")
    return [each or "" for each in audiences]


def _audience_problem(config: JWTConfig, audiences: list[str]) -> str | None:
    if not config.bound_audiences:
        is_unexpected = audiences and not config.oidc_discovery_url  # every ID token has one
        return "audience claim found in JWT but no audiences are bound" if is_unexpected else None
    if any(audience in audiences for audience in config.bound_audiences):
        return None
    return "aud claim does not match any bound audience"


def _instant(value: Any, name: str) -> float:
    """Seconds since 1970; 0 if it is not there."""
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < 1 << 62:
        raise ValueError(f"failed to unmarshal claims: {name} is not a time")
    return float(int(value))


def _leeway(given_ns: int, default_s: int) -> float:
    """Nothing given is the default, less than nothing is none."""
    return max(given_ns, 0) / NANOSECONDS_PER_SECOND if given_ns else default_s


# --- who it is ----------------------------------------------------------------------------------------------------


def blank(config: JWTConfig) -> Identity:
    """The names that are known of every token of this method."""
    return identity(config, {})


def identity(config: JWTConfig, claims: Mapping[str, Any]) -> Identity:
    """Who a token with these claims is. Raises ValueError for a claim that is neither text, number nor boolean.

    For selectors a claim that the token lacks is absent, and so are empty items of lists; in names it is empty.
    """
    mappings = config.claim_mappings or {}
    values = {
        target: _text(found, source)
        for source, target in mappings.items()
        if (found := _claim(claims, source)) is not None
    }
    lists = {}
    for source, target in (config.list_claim_mappings or {}).items():
        if (found := _claim(claims, source)) is not None:
            items = found if isinstance(found, list) else [found]
            lists[target] = tuple(text for item in items if (text := _text(item, source)))
    variables = {f"value.{name}": values.get(name, "") for name in mappings.values()}
    return Identity(JWTFields(value=values, list=lists), variables)


def _claim(claims: Mapping[str, Any], source: str) -> Any:
    """A claim by name, or by JSON pointer (RFC 6901) if that begins with `/`; None if there is none."""
    if not source.startswith("/"):
        return claims.get(source)
    found: Any = claims
    for part in source[1:].split("/"):
        step = part.replace("~1", "/").replace("~0", "~")
        if isinstance(found, dict):
            found = found.get(step)
        elif isinstance(found, list) and step.isascii() and step.isdigit() and int(step) < len(found):
            found = found[int(step)]
        else:
            return None
    return found


def _text(value: Any, source: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return str(int(value))
    raise ValueError(f"error converting claim {quote(source)} to string: it is neither text, number nor boolean")

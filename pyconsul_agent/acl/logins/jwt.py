"""The `jwt` auth method: validates its configuration and a token's claims, and derives the identity.

The error messages and the order of checks match Consul's. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.acl.logins.identity import Identity
from pyconsul_agent.acl.logins.jws import parse_json_object
from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs.acl_logins import JWTConfig, JWTFields
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.mapstructure import decode

SUPPORTED_ALGORITHMS = frozenset(f"{family}{size}" for family in ("RS", "ES", "PS") for size in (256, 384, 512))
CLAIM_LEEWAY_S = 150
"""The default leeway used to derive a missing `exp` or `nbf` claim."""
CLOCK_LEEWAY_S = 60
"""The default allowance for clock skew."""
GOOGLE_ISSUER = "https://accounts.google.com"
"""Google's issuer URL. It is the only provider whose tokens may omit the scheme from the issuer."""
_NUMBER_PATTERN = patterns.pattern(r"-?(0|[1-9][0-9]{0,18})(\.[0-9]+)?")
VALIDATION_FAILED = "square/go-jose/jwt: validation failed"
KEY_SOURCE_ERROR = (
    "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\""
)


def decode_config(config_type: type[Any], raw_config: Mapping[str, Any] | None) -> Any:
    """Decode an auth method's `Config` into a struct. Raises ValueError."""
    try:
        config, unused_keys = decode(config_type, dict(raw_config or {}))
        if unused_keys:
            raise ValueError(f"1 error(s) decoding:\n\n* '' has invalid keys: {', '.join(sorted(unused_keys))}")
    except ValueError as error:
        raise ValueError(f"error decoding config: {error}") from None
    return config


def check_config(config: JWTConfig) -> None:
    """Validate the parts of the configuration that can be checked without loading keys. Raises ValueError."""
    sources = (config.oidc_discovery_url, config.jwt_validation_pub_keys, config.jwks_url)
    if sum(1 for source in sources if source) != 1:
        raise ValueError(KEY_SOURCE_ERROR)
    if config.jwks_ca_cert and not config.jwks_url:
        raise ValueError("'JWKSCACert' should not be set unless 'JWKSURL' is set")
    if config.oidc_discovery_ca_cert and not config.oidc_discovery_url:
        raise ValueError("'OIDCDiscoveryCACert' should not be set unless 'OIDCDiscoveryURL' is set")
    for algorithm in config.jwt_supported_algs or ():
        if algorithm not in SUPPORTED_ALGORITHMS:
            raise ValueError(f"Invalid supported algorithm: {algorithm}")
    for name, mappings in (("ClaimMappings", config.claim_mappings), ("ListClaimMappings", config.list_claim_mappings)):
        for target, count in Counter((mappings or {}).values()).items():
            if count > 1:
                raise ValueError(f"{name} contains multiple mappings for key {quote(target)}")


# --- claims -------------------------------------------------------------------------------------------------------


def parse_claims(payload: bytes, *, unique: bool = False) -> dict[str, Any]:
    """Parse a token's claims, rejecting duplicates if `unique` is set. Raises ValueError."""
    claims = parse_json_object(payload, unique=unique)
    if claims is None:
        raise ValueError("failed to unmarshal claims: they are not a JSON object")
    return claims


def check_claims(config: JWTConfig, claims: Mapping[str, Any], now_s: float) -> None:
    """Raise ValueError if the claims are malformed, have the wrong issuer or audience, or are not currently valid."""
    uses_oidc_discovery = bool(config.oidc_discovery_url)
    string_claims = ("iss", "sub", "nonce", "at_hash") if uses_oidc_discovery else ("iss", "sub", "jti")
    for name in string_claims:
        if not isinstance(claims.get(name), str | None):
            raise ValueError(f"failed to unmarshal claims: {name} is not a string")
    audiences = _parse_audiences(claims, may_be_null=uses_oidc_discovery)
    problem: str | None
    if not _matches_issuer(config, claims.get("iss")):
        problem = f"{VALIDATION_FAILED}, invalid issuer claim (iss)"
    else:
        problem = _id_token_time_problem(claims, now_s) if uses_oidc_discovery else _time_problem(config, claims, now_s)
    problem = problem or _audience_problem(config, audiences)
    if problem:
        raise ValueError(f"error validating claims: {problem}")


def _matches_issuer(config: JWTConfig, claimed_issuer: str | None) -> bool:
    if config.oidc_discovery_url == GOOGLE_ISSUER and claimed_issuer == GOOGLE_ISSUER.removeprefix("https://"):
        return config.bound_issuer in ("", GOOGLE_ISSUER, claimed_issuer)
    # compat: Consul ignores BoundIssuer when OIDC discovery is used.
    return all(issuer in ("", claimed_issuer) for issuer in (config.bound_issuer, config.oidc_discovery_url))


def _time_problem(config: JWTConfig, claims: Mapping[str, Any], now_s: float) -> str | None:
    """Check the time claims for static keys and JWKS, and return an error message or None.

    One time claim is enough, because the others are derived from the leeway settings.
    """
    issued_at, not_before, expires_at = (_time_claim(claims.get(name), name) for name in ("iat", "nbf", "exp"))
    if not (issued_at or not_before or expires_at):
        raise ValueError("no issue time, notbefore, or expiration time encoded in token")
    expires_at = expires_at or max(issued_at, not_before) + _leeway(config.expiration_leeway, CLAIM_LEEWAY_S)
    not_before = not_before or issued_at or expires_at - _leeway(config.not_before_leeway, CLAIM_LEEWAY_S)
    skew_s = _leeway(config.clock_skew_leeway, CLOCK_LEEWAY_S)
    if now_s + skew_s < not_before:
        return f"{VALIDATION_FAILED}, token not valid yet (nbf)"
    if now_s - skew_s > expires_at:
        return f"{VALIDATION_FAILED}, token is expired (exp)"
    if now_s + skew_s < issued_at:
        return "square/go-jose/jwt: validation field, token issued in the future (iat)"
    return None


def _id_token_time_problem(claims: Mapping[str, Any], now_s: float) -> str | None:
    """Check the time claims for OIDC discovery, and return an error message or None.

    `exp` is required, and the leeway settings are ignored. Times may be given as strings.
    """
    time_claims = {}
    for name in ("iat", "nbf", "exp"):
        value = claims.get(name, 0)
        if value is None and name != "nbf":
            raise ValueError(f"failed to unmarshal claims: {name} is not a valid timestamp")
        time_claims[name] = _time_claim(
            float(value) if isinstance(value, str) and _NUMBER_PATTERN.fullmatch(value) else value, name
        )
    if time_claims["exp"] < now_s:
        return "oidc: token is expired" if time_claims["exp"] else "oidc: token is expired: it has no exp"
    if now_s + CLOCK_LEEWAY_S < time_claims["nbf"]:
        return "oidc: current time before the nbf (not before) time"
    return None


def _parse_audiences(claims: Mapping[str, Any], *, may_be_null: bool) -> list[str]:
    claim = claims.get("aud", [])
    audiences = claim if isinstance(claim, list) else [claim]
    if not all(isinstance(audience, str) or (audience is None and may_be_null) for audience in audiences):
        raise ValueError("failed to unmarshal claims: aud must be a string or a list of strings")
    return [audience or "" for audience in audiences]


def _audience_problem(config: JWTConfig, audiences: list[str]) -> str | None:
    if not config.bound_audiences:
        is_unexpected = audiences and not config.oidc_discovery_url  # every ID token has one
        return "audience claim found in JWT but no audiences are bound" if is_unexpected else None
    if any(audience in audiences for audience in config.bound_audiences):
        return None
    return "aud claim does not match any bound audience"


def _time_claim(value: Any, name: str) -> float:
    """Convert a time claim to Unix seconds, or 0 if it is absent."""
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < 1 << 62:
        raise ValueError(f"failed to unmarshal claims: {name} is not a valid timestamp")
    return float(int(value))


def _leeway(configured_ns: int, default_s: int) -> float:
    """Convert a leeway setting to seconds. Zero selects the default, and a negative value disables the leeway."""
    return max(configured_ns, 0) / NANOSECONDS_PER_SECOND if configured_ns else default_s


# --- identity -----------------------------------------------------------------------------------------------------


def empty_identity(config: JWTConfig) -> Identity:
    """Return an empty identity that has this auth method's variable names."""
    return identity_from_claims(config, {})


def identity_from_claims(config: JWTConfig, claims: Mapping[str, Any]) -> Identity:
    """Derive an identity from claims. Raises ValueError if a mapped claim is not a string, number or boolean.

    Selectors treat missing claims and empty list items as absent. In bind names, a missing claim is an empty string.
    """
    mappings = config.claim_mappings or {}
    values = {
        target: _claim_to_string(claim, source)
        for source, target in mappings.items()
        if (claim := _look_up_claim(claims, source)) is not None
    }
    list_claims = {}
    for source, target in (config.list_claim_mappings or {}).items():
        if (claim := _look_up_claim(claims, source)) is not None:
            items = claim if isinstance(claim, list) else [claim]
            list_claims[target] = tuple(text for item in items if (text := _claim_to_string(item, source)))
    variables = {f"value.{name}": values.get(name, "") for name in mappings.values()}
    return Identity(JWTFields(value=values, list=list_claims), variables)


def _look_up_claim(claims: Mapping[str, Any], source: str) -> Any:
    """Look up a claim by name, or by JSON pointer (RFC 6901) if `source` starts with `/`. Returns None if absent."""
    if not source.startswith("/"):
        return claims.get(source)
    claim: Any = claims
    for part in source[1:].split("/"):
        step = part.replace("~1", "/").replace("~0", "~")
        if isinstance(claim, dict):
            claim = claim.get(step)
        elif isinstance(claim, list) and step.isascii() and step.isdigit() and int(step) < len(claim):
            claim = claim[int(step)]
        else:
            return None
    return claim


def _claim_to_string(value: Any, source: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return str(int(value))
    raise ValueError(f"error converting claim {quote(source)} to string: it is not a string, number or boolean")

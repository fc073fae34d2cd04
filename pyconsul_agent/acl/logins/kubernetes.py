"""The `kubernetes` auth method, which asks the API server which service account a token belongs to.

The error messages match Consul's. This module does no I/O.
"""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import quote

from pyconsul_agent.acl.logins import jws
from pyconsul_agent.acl.logins.identity import Identity
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl_logins import KubernetesConfig, KubernetesFields, ServiceAccount

REVIEWS_PATH = "/apis/authentication.k8s.io/v1/tokenreviews"
NAME_ANNOTATION = "consul.hashicorp.com/service-name"
"""The annotation that overrides a service account's name in Consul."""


def check_config(config: KubernetesConfig) -> None:
    """Raise ValueError if a required setting is missing or cannot be parsed."""
    for value, name in (
        (config.host, "Host"),
        (config.ca_cert, "CACert"),
        (config.service_account_jwt, "ServiceAccountJWT"),
    ):
        if not value:
            raise ValueError(f"Config.{name} is required")
    try:
        jws.parse_pem_key(config.ca_cert)
    except ValueError as error:
        raise ValueError(f"error parsing kubernetes ca cert: {error}") from None
    try:
        jws.parse(config.service_account_jwt.strip())
    except ValueError as error:
        raise ValueError(f"Config.ServiceAccountJWT is not a valid JWT: {error}") from None


def token_review_body(credential: str) -> bytes:
    """Return the body of a TokenReview request for the credential."""
    review = {"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "spec": {"token": credential}}
    return json.dumps(review).encode()


def parse_service_account(reply: bytes) -> ServiceAccount:
    """Extract the service account from a TokenReview response. Raises ValueError."""
    status = _dict_or_empty(_dict_or_empty(decode_json_body(reply)).get("status"))
    if status.get("error"):
        raise ValueError(f"lookup failed: {status['error']}")
    if status.get("authenticated") is not True:
        raise ValueError("lookup failed: service account jwt not valid")
    user = _dict_or_empty(status.get("user"))
    parts = str(user.get("username", "")).split(":")
    if len(parts) != 4:
        raise ValueError("lookup failed: unexpected username format")
    if parts[:2] != ["system", "serviceaccount"]:
        raise ValueError("lookup failed: username returned is not a service account")
    return ServiceAccount(namespace=parts[2], name=parts[3], uid=str(user.get("uid", "")))


def service_account_path(account: ServiceAccount) -> str:
    """Return the Kubernetes API path of a service account."""
    return f"/api/v1/namespaces/{quote(account.namespace, safe='')}/serviceaccounts/{quote(account.name, safe='')}"


def apply_name_annotation(account: ServiceAccount, reply: bytes) -> ServiceAccount:
    """Apply the name annotation, if any, from the API server's service account object. Raises ValueError."""
    annotations = _dict_or_empty(
        _dict_or_empty(_dict_or_empty(decode_json_body(reply)).get("metadata")).get("annotations")
    )
    return replace(account, name=str(annotations.get(NAME_ANNOTATION, account.name)))


def identity(account: ServiceAccount) -> Identity:
    """Return the login identity for a service account."""
    names = {"namespace": account.namespace, "name": account.name, "uid": account.uid}
    variables = {f"serviceaccount.{name}": value for name, value in names.items()}
    return Identity(KubernetesFields(service_account=account), variables)


def decode_json_body(body: bytes) -> Any:
    """Decode a JSON response body. Raises ValueError."""
    try:
        return json.loads(body)
    except ValueError, RecursionError:
        raise ValueError("lookup failed: the response is not JSON") from None


def _dict_or_empty(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}

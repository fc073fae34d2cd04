"""ACL denial messages that include the missing permission, as in Consul 1.12 and later."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.errors import PermissionDenied
from pyconsul_agent.wire.go.gotypes import quote

ANONYMOUS_HINT = ". The anonymous token is used implicitly when a request does not specify a token."


def require_allowed(is_allowed: bool, permission: str = "", on: str | bytes = "") -> None:
    """Raise PermissionDenied unless `is_allowed`. `on` is shown to the caller, so it must not be a hidden name."""
    if not is_allowed:
        raise PermissionDenied(lacks=permission, on=on)


def explain_denial[ErrorT: Exception](error: ErrorT, caller: ResolvedToken | None) -> ErrorT | PermissionDenied:
    """Add the token and the missing permission to a denial's text. Other errors are returned unchanged."""
    if not isinstance(error, PermissionDenied) or not error.lacks or caller is None:
        return error
    name = error.on if isinstance(error.on, str) else error.on.decode("utf-8", "surrogateescape")
    reason = f"lacks permission '{error.lacks}'" + (f" on {quote(name)}" if name else "")
    if caller.is_anonymous:
        return PermissionDenied(f"Permission denied: anonymous token {reason}{ANONYMOUS_HINT}")
    return PermissionDenied(f"Permission denied: token with AccessorID '{caller.accessor_id or caller.alias}' {reason}")


def missing_permission(
    allows: Callable[[Authorizer, Any], bool], authorizer: Authorizer, request: Any
) -> tuple[str, str | bytes]:
    """Return the last permission that a denied request lacked, with its resource name, or empty strings if none."""
    recorder = _DenialRecorder(authorizer)
    allows(cast(Authorizer, recorder), request)
    return recorder.refused


class _DenialRecorder:
    """An authorizer wrapper that records the last permission it denied."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self.refused: tuple[str, str | bytes] = "", ""

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._authorizer, name)
        if not callable(member):
            return member

        def ask(*resource_names: str | bytes) -> bool:
            if not (is_allowed := bool(member(*resource_names))):
                self.refused = ":".join(name.split("_")[:2]), resource_names[0] if resource_names else ""
            return is_allowed

        return ask

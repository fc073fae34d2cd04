"""Derives the IDs of tokens that pyconsul creates itself, so that it can recognize those tokens later.

Unlike a description, a token's IDs cannot be edited, and a clone gets new ones.
"""

from __future__ import annotations

import hmac

from pyconsul_agent.env.base import format_uuid


def token_secret(seed: str, purpose: str) -> str:
    """Derive the secret of an ACL token from a seed and a purpose."""
    return format_uuid(hmac.digest(seed.encode("utf-8", "replace"), purpose.encode(), "sha256")[:16])


def enrollment_accessor_id(secret: str) -> str:
    """Return the accessor ID that enrollment gives to its token with this secret."""
    return token_secret(secret, "accessor")


def link_accessor_id(secret: str) -> str:
    """Return the accessor ID that a login link of `pyconsul ui` gives to its token with this secret."""
    return token_secret(secret, "login link")

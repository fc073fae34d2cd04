"""Signs JWTs, as the identity provider behind an auth method does."""

from __future__ import annotations

import time

from cryptography.hazmat.primitives.asymmetric import rsa

from tests.support.identity_provider import jwt, public_pem

VALID_S = 3600


class Issuer:
    """A JWT issuer with a new RSA key.

    `config` configures an auth method that trusts it and maps the subject to `value.user`.
    """

    def __init__(self) -> None:
        self._key = rsa.generate_private_key(65537, 2048)
        self.public_key = public_pem(self._key)
        self.config = {
            "BoundIssuer": "test",
            "ClaimMappings": {"sub": "user"},
            "JWTValidationPubKeys": [self.public_key],
        }

    def jwt(self, subject: str) -> str:
        """Return a token for `subject` that is valid from now on."""
        now = int(time.time())
        return str(jwt(self._key, {"iss": "test", "sub": subject, "iat": now, "exp": now + VALID_S}, "RS256"))

"""Serves the part of Consul's public gRPC API that the programs of consul-k8s need before they use the HTTP API.

Their library, consul-server-connection-manager, uses a server only once it has answered
`GetSupportedDataplaneFeatures`. If the reply does not offer `WatchServers`, the library repeats that call to see
whether the server is still there. The other calls of Consul Dataplane and of a login get an explanation.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.grpc import GRPCError, Status

Metadata = Mapping[str, str]
UnaryMethod = Callable[[bytes, Metadata], Awaitable[tuple[bytes, Metadata]]]

FEATURES_PATH = "/hashicorp.consul.dataplane.DataplaneService/GetSupportedDataplaneFeatures"
BOOTSTRAP_PATH = "/hashicorp.consul.dataplane.DataplaneService/GetEnvoyBootstrapParams"
LOGIN_PATH = "/hashicorp.consul.acl.ACLService/Login"

NO_FEATURES = b""
"""The encoding of a reply whose list of features is empty."""
ANONYMOUS_ERROR = "An ACL token must be provided (via the `x-consul-token` metadata field) to call this endpoint"


class DataplaneService:
    """Tells callers that this server has none of the features for Consul Dataplane."""

    def __init__(self, tokens: TokenResolver) -> None:
        self._tokens = tokens

    def methods(self) -> dict[str, UnaryMethod]:
        """Return the handlers by their paths."""
        return {
            FEATURES_PATH: self._supported_features,
            BOOTSTRAP_PATH: partial(_refuse, Unsupported.DATAPLANE.refusal()),
            LOGIN_PATH: partial(_refuse, Unsupported.GRPC_LOGIN.refusal()),
        }

    async def _supported_features(self, request: bytes, metadata: Metadata) -> tuple[bytes, Metadata]:
        """Reply to any valid token except the anonymous one, whatever its permissions. Raises GRPCError."""
        try:
            caller = await self._tokens.resolve(metadata.get("x-consul-token", ""))
        except ConsulError as error:
            raise GRPCError(Status.UNAUTHENTICATED, str(error)) from None
        if caller.is_anonymous:
            raise GRPCError(Status.UNAUTHENTICATED, ANONYMOUS_ERROR)
        return NO_FEATURES, {}


async def _refuse(reason: str, request: bytes, metadata: Metadata) -> tuple[bytes, Metadata]:
    raise GRPCError(Status.UNIMPLEMENTED, reason)

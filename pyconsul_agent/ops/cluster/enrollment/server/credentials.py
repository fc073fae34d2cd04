"""Issues credentials to Consul client agents and remote HTTPS users, which cannot enroll. Runs on the leader.

These clients do not take part in rotations. Their credentials are valid until the expiration date, or until one of the
secrets in them is replaced.
"""

from __future__ import annotations

import base64
from collections.abc import Callable

from pyconsul_agent.env.derived_tokens import token_secret
from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, grants
from pyconsul_agent.ops.cluster.enrollment.server.machine_list import MachineList
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows
from pyconsul_agent.ops.cluster.enrollment.server.stages import rotation_due_at, secrets_digest
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.enrollment import (
    CLIENT,
    CONSUL,
    CREDENTIALS_AUDIENCE,
    HTTPS,
    NODE_NAME_PATTERN,
    Credentials,
    Machine,
    OperatorRequest,
    Trust,
)


class Issuer(RPCService):
    """Serves `cluster credentials`. `server_addresses` returns the gossip addresses of the live servers."""

    def __init__(
        self,
        rows: EnrollmentRows,
        machine_list: MachineList,
        *,
        now: Callable[[], int],
        server_addresses: Callable[[], tuple[str, ...]],
    ) -> None:
        self._rows = rows
        self._machine_list = machine_list
        self._now = now
        self._server_addresses = server_addresses

    @rpc_handler(enrollment.ISSUE)
    async def issue(self, request: OperatorRequest) -> Credentials:
        """Create or renew credentials. Renewals reuse the key, so that removing a name revokes all its certificates."""
        name = request.subject
        role = request.role
        if role not in (CONSUL, HTTPS) or not NODE_NAME_PATTERN.fullmatch(name) or request.ttl_s <= 0:
            raise RPCError(
                "credentials need a name of up to 128 letters, digits, dots, - and _, the role consul or https, "
                "and a TTL of at least 1s"
            )
        try:
            key = certificates.verify_signing_request(request.csr, CREDENTIALS_AUDIENCE)
        except ValueError as error:
            raise RPCError(str(error)) from None
        fingerprint = certificates.fingerprint(key)
        async with self._machine_list.lock_for_change() as trust:
            self._refuse_conflict(trust, Machine(name=name, role=role, fingerprint=fingerprint))
            expires_at = min(self._now() + request.ttl_s, rotation_due_at(trust))
            # Credentials issued between two stages of a rotation could contain a secret that a later stage drops, and
            # their holder cannot fetch the replacement. The lock keeps a rotation from starting after this check.
            if trust.stage or expires_at <= self._now():
                raise RPCError("a rotation or removal is in progress: try again when it has finished")
            digest = secrets_digest(trust, role)
            await self._rows.put(Machine(name=name, role=role, fingerprint=fingerprint, ends=expires_at, holds=digest))
        is_agent = role == CONSUL
        credentials = Credentials(
            datacenter=trust.datacenter,
            domain=trust.domain,
            authority=trust.authorities[0].certificate,
            certificate=certificates.sign(trust, CLIENT if is_agent else HTTPS, key, expires_at),
            ends=expires_at,
            servers=self._server_addresses(),
        )
        if not is_agent:
            return credentials
        seed = trust.seeds[-1]
        return replace(
            credentials,
            gossip_key=base64.b64encode(bytes.fromhex(trust.gossip_keys[0])).decode(),
            agent_token=token_secret(seed, fingerprint),
            dns_token=token_secret(seed, grants.DNS),
        )

    def _refuse_conflict(self, trust: Trust, candidate: Machine) -> None:
        if candidate.fingerprint in trust.removed:
            raise RPCError("this key was removed from the cluster: use an empty directory, without -renew")
        for machine in self._rows.machines():
            if machine.fingerprint == candidate.fingerprint and (machine.name, machine.role) != (
                candidate.name,
                candidate.role,
            ):
                raise RPCError(
                    f"this key belongs to {machine.name}, with the role {machine.role}: keep the same name and role"
                )
            if machine.fingerprint != candidate.fingerprint and machine.name.lower() == candidate.name.lower():
                raise RPCError(f"the name {machine.name} is taken: use -renew, or run `cluster retire {machine.name}`")

"""Derives the cluster's first trust record, the secrets of tokens, and a machine's credentials (grant)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes as PublicKey

from pyconsul_agent.env.derived_tokens import token_secret
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, vouchers
from pyconsul_agent.ops.cluster.enrollment.machine.certificates import BACKDATED_S
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import CLIENT, EPHEMERAL, SERVER, Authority, Grant, Machine, Trust
from pyconsul_agent.tls import issuing

SECRET_BYTES = 32
ADMIN, DNS = "admin", "dns"
"""The purposes from which token secrets are derived. An agent token's purpose is its key's fingerprint."""


def initial_trust(datacenter: str, domain: str, founder: str, now: int, token_bytes: Callable[[int], bytes]) -> Trust:
    """Return the trust record of a new cluster, whose only server has the fingerprint `founder`."""
    authority = certificates.make_authority(now - BACKDATED_S, now)
    return Trust(
        cluster=founder,
        generation=1,
        datacenter=datacenter,
        domain=domain,
        begins=now - BACKDATED_S,
        authorities=(authority,),
        succession=(authority.certificate,),
        gossip_keys=(token_bytes(SECRET_BYTES).hex(),),
        seeds=(token_bytes(SECRET_BYTES).hex(),),
        servers=(founder,),
    )


def admin_secret(trust: Trust) -> str:
    """Return the content of `admin.token`."""
    return token_secret(trust.seeds[-1], f"{ADMIN} {trust.admin_salt}" if trust.admin_salt else ADMIN)


def agent_secret(seed: str, machine: Machine) -> str:
    """Return the secret of a machine's agent token.

    Stored tokens were derived this way, so the prefix for an ephemeral machine must stay.
    """
    return token_secret(seed, f"{EPHEMERAL} {machine.fingerprint}" if machine.retire_after_s else machine.fingerprint)


def server_proof(trust: Trust, fingerprint: str) -> str:
    """Return the secret that proves a server's role to a cluster restored from before it enrolled.

    Only servers know the seed from which it is derived. A client's proof is its voucher.
    """
    return token_secret(trust.seeds[-1], f"{SERVER} {fingerprint}")


def make_grant(
    trust: Trust, role: str, key: PublicKey, now: int, lifetime_s: int, extra_names: Sequence[str] = ()
) -> Grant:
    """Issue a machine's credentials with a new certificate. `trust` must include the CA's private keys."""
    expires_at = now + lifetime_s
    trust = replace(
        trust,
        authorities=tuple(
            _extend_authority(authority, now, expires_at) for authority in with_valid_cas(trust, now).authorities
        ),
    )
    return Grant(
        role=role,
        certificate=certificates.sign(trust, role, key, expires_at, extra_names),
        lifetime_s=lifetime_s,
        ends=expires_at,
        agent_token=token_secret(trust.seeds[-1], certificates.fingerprint(key)),
        dns_token=token_secret(trust.seeds[-1], DNS),
        trust=trust if role == SERVER else _trust_for_clients(trust),
    )


def client_grant(
    trust: Trust, machine: Machine, key: PublicKey, now: int, lifetime_s: int, extra_names: Sequence[str]
) -> Grant:
    """Issue an enrolled client's credentials, including its signed proof of enrollment (voucher)."""
    if machine.retire_after_s:
        extra_names = (f"{EPHEMERAL}.{trust.datacenter}.{trust.domain}", *extra_names)
    grant = make_grant(trust, CLIENT, key, now, lifetime_s, extra_names)
    return replace(grant, agent_token=agent_secret(trust.seeds[-1], machine), voucher=vouchers.issue(trust, machine))


def with_valid_cas(trust: Trust, now: int) -> Trust:
    """Return the trust record with any CA that is not valid yet backdated. Keys and expiration times are unchanged."""
    authorities = []
    for authority in trust.authorities:
        if certificates.valid_from(authority.certificate) > now:
            created_at = certificates.expiry_time(authority.certificate) - certificates.AUTHORITY_LIFE_S
            authority = certificates.make_authority(now - BACKDATED_S, created_at, issuing.load_key(authority.key))
        authorities.append(authority)
    return replace(trust, authorities=tuple(authorities))


def _extend_authority(authority: Authority, now: int, until: int) -> Authority:
    """Return the CA, extended with the same key if it would expire before `until`.

    A CA may expire while the cluster is off. Rotating it needs a quorum, and a quorum needs working TLS.
    """
    if certificates.expiry_time(authority.certificate) >= until:
        return authority
    return certificates.make_authority(
        certificates.valid_from(authority.certificate), now, issuing.load_key(authority.key)
    )


def _trust_for_clients(trust: Trust) -> Trust:
    """Return the part of the trust record that clients may see.

    Fields are copied one by one, so that a new field is never exposed by accident.
    """
    return Trust(
        format=trust.format,
        generation=trust.generation,
        datacenter=trust.datacenter,
        domain=trust.domain,
        authorities=tuple(Authority(certificate=authority.certificate) for authority in trust.authorities),
        gossip_keys=trust.gossip_keys,
        servers=trust.servers,
        removed=trust.removed,
        stage=trust.stage,
        removal=trust.removal,
    )

"""The `vault` CA provider. The root and the intermediate are two PKI mounts, and private keys never leave Vault."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import quote

from cryptography import x509

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.ca.certificates import (
    CLOCK_SKEW_S,
    ca_name,
    intermediate_validity,
    issuers_in,
    key_id,
    leaf_name,
)
from pyconsul_agent.server.ca.csr import SigningRequest, intermediate_csr_public_key
from pyconsul_agent.server.ca.provider import KeyPair, SignCSR
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.server.ca.vault_api import FORBIDDEN, VaultAPI
from pyconsul_agent.structs.base import Duration, duration, seconds
from pyconsul_agent.structs.connect_ca import CARoot
from pyconsul_agent.tls import issuing

LEAF_ROLE = "pyconsul-leaf"
"""The Vault role for leaf certificates. Unlike Consul's `leaf-cert` role, it uses only the public key from a CSR."""
NO_ISSUER_STATUS, NO_MOUNT_STATUS = 400, 404


class VaultProvider:
    """The Vault implementation of `Provider`. It reuses existing mounts and roots, and creates any that are missing."""

    root_signs_leaves = False

    def __init__(
        self,
        settings: CASettings,
        api: VaultAPI,
        new_uuid: Callable[[], str],
        now: Callable[[], int],
        log: Log,
        *,
        is_primary: bool,
    ) -> None:
        self.settings = settings
        self._api = api
        self._new_uuid = new_uuid
        self._now = now
        self._log = log
        self._is_primary = is_primary
        self._root = settings.root_path.strip("/")
        self._intermediate = settings.intermediate_path.strip("/")
        self._has_role = False

    async def root(self, trust_domain: str) -> KeyPair:
        if root_pem := await self._ensure_mount(self._root, self.settings.root_ttl):
            _, chain = await self._api.read(f"{self._root}/ca_chain", absent=(NO_ISSUER_STATUS, NO_MOUNT_STATUS))
            return KeyPair(root_pem, issuers=issuers_in(chain, root_pem))
        fields = (
            self._ca_name_params(trust_domain, is_root=True)
            | self._key_params()
            | {"ttl": _format_ttl(self.settings.root_ttl)}
        )
        return KeyPair(await self._api.pem(f"{self._root}/root/generate/internal", "certificate", **fields))

    async def new_intermediate(self, trust_domain: str, sign: SignCSR) -> KeyPair:
        mount = self._intermediate
        if existing_pem := await self._ensure_mount(mount, self.settings.intermediate_ttl):
            existing_cert = issuing.load_certificate(existing_pem)
            if existing_cert.issuer == existing_cert.subject:
                raise ValueError(
                    f"IntermediatePKIPath {mount} contains a root CA, which the intermediate would overwrite"
                )
        await self._write_role()
        fields = self._ca_name_params(trust_domain, is_root=False) | self._key_params()
        signed_pem = await sign(await self._api.pem(f"{mount}/intermediate/generate/internal", "csr", **fields))
        response = await self._api.write(f"{mount}/intermediate/set-signed", certificate=signed_pem)
        match response.get("imported_issuers"):
            # Since Vault 1.11, a mount can have several issuers, and keeps using the first by default.
            case [issuer, *_]:
                await self._api.write(f"{mount}/config/issuers", default=issuer)
                if existing_pem and _is_of_trust_domain(existing_pem, trust_domain):
                    await self._delete_intermediate(existing_pem)
        return KeyPair(signed_pem)

    async def _delete_intermediate(self, pem: str) -> None:
        """Delete a replaced intermediate and its private key, or warn. The certificates that it signed stay valid."""
        try:
            path = await self._find_issuer(self._intermediate, key_id(pem))
            if path is not None:
                key = (await self._api.data(path)).get("key_id")
                await self._api.delete(path)
                await self._api.delete(f"{self._intermediate}/key/{quote(str(key), safe='')}")
        except (RPCError, ValueError) as error:
            self._log.warn(
                "Cannot delete the previous intermediate CA and its key from Vault; delete them manually",
                mount=self._intermediate,
                error=str(error),
            )

    async def can_sign(self, root: CARoot) -> bool:
        if self._is_primary and not await self._mount_has_key(self._root, key_id(root.root_cert)):
            return False
        if not await self._mount_has_key(self._intermediate, root.signing_key_id):
            return False
        if not self._has_role:
            # Certificates can be read without a token, so this write is what verifies the token.
            await self._write_role()
        return True

    async def sign_leaf(self, root: CARoot, request: SigningRequest) -> str:
        if not self._has_role:
            await self._write_role()
        leaf = await self._api.pem(
            f"{self._intermediate}/sign/{LEAF_ROLE}",
            "certificate",
            csr=request.pem,
            common_name=leaf_name(request.identity),
            exclude_cn_from_sans=True,
            uri_sans=[request.identity.uri],
            alt_names=",".join(host.value for host in request.hosts if isinstance(host, x509.DNSName)),
            ip_sans=[str(host.value) for host in request.hosts if isinstance(host, x509.IPAddress)],
            ttl=_format_ttl(self._leaf_ttl(root)),
        )
        if issuing.authority_key_id(leaf).hex(":") != root.signing_key_id:
            raise ValueError(
                f"Vault signs with an unknown intermediate: does another datacenter use {self._intermediate}?"
            )
        return leaf

    async def sign_intermediate(self, root: CARoot, trust_domain: str, csr: str) -> str:
        intermediate_csr_public_key(csr, trust_domain)
        fields = self._ca_name_params(trust_domain, is_root=False) | {
            "ttl": _format_ttl(self.settings.intermediate_ttl)
        }
        path = f"{await self._issuer_path(root)}/sign-intermediate"
        return await self._api.pem(path, "certificate", csr=csr, max_path_length=0, **fields)

    async def cross_sign(self, root: CARoot, successor_pem: str) -> str:
        path = f"{await self._issuer_path(root)}/sign-self-issued"
        return await self._api.pem(path, "certificate", certificate=successor_pem)

    async def refresh(self) -> float:
        return await self._api.refresh()

    async def _issuer_path(self, root: CARoot) -> str:
        """Return the path that signs with `root`, which is not the default issuer after a rotation within the mount."""
        root_key_id = key_id(root.root_cert)
        if await self._mount_has_key(self._root, root_key_id):
            return f"{self._root}/root"
        path = await self._find_issuer(self._root, root_key_id)
        if path is None:
            raise ValueError(f"the mount {self._root} no longer holds the active root")
        return path

    async def _find_issuer(self, mount: str, wanted_key_id: str) -> str | None:
        """Return the path of the issuer that has a key, or None if the mount has no such issuer."""
        for issuer in (await self._api.data(f"{mount}/issuers?list=true")).get("keys") or ():
            path = f"{mount}/issuer/{quote(str(issuer), safe='')}"
            if key_id((await self._api.read(f"{path}/pem"))[1]) == wanted_key_id:
                return path
        return None

    def _leaf_ttl(self, root: CARoot) -> Duration:
        """Return the leaf TTL, capped because Vault rejects a leaf that outlives the intermediate.

        If the intermediate is unknown or expired, Vault decides.
        """
        left_s = intermediate_validity(root)[1] - self._now() - CLOCK_SKEW_S
        return min(self.settings.leaf_ttl, duration(left_s)) if left_s > 0 else self.settings.leaf_ttl

    async def _mount_has_key(self, mount: str, wanted_key_id: str) -> bool:
        _, ca_pem = await self._api.read(f"{mount}/ca/pem", absent=(NO_ISSUER_STATUS, NO_MOUNT_STATUS))
        return bool(ca_pem) and key_id(ca_pem) == wanted_key_id

    async def _ensure_mount(self, mount: str, ttl: Duration) -> str:
        """Create the mount if it is missing. Return its certificate, or an empty string if it has none."""
        status, ca_pem = await self._api.read(f"{mount}/ca/pem", absent=(NO_ISSUER_STATUS, NO_MOUNT_STATUS))
        if status == NO_MOUNT_STATUS:
            await self._api.write(f"sys/mounts/{mount}", type="pki", config={"max_lease_ttl": _format_ttl(ttl)})
        return ca_pem

    async def _write_role(self) -> None:
        """Write the leaf role.

        It keeps Vault's default backdating, because Vault rejects a leaf that predates the intermediate.
        """
        # Vault rejects this if its operator manages the mount, in which case the mount's own limit applies.
        tune_path = f"sys/mounts/{self._intermediate}/tune"
        await self._api.write(tune_path, absent=(FORBIDDEN,), max_lease_ttl=_format_ttl(self.settings.intermediate_ttl))
        await self._api.write(
            f"{self._intermediate}/roles/{LEAF_ROLE}",
            allow_any_name=True,
            enforce_hostnames=False,
            allowed_uri_sans="spiffe://*",
            key_type="any",
            no_store=True,
            use_csr_common_name=False,
            use_csr_sans=False,
        )
        self._has_role = True

    def _ca_name_params(self, trust_domain: str, *, is_root: bool) -> dict[str, object]:
        name = ca_name("vault", trust_domain, self._new_uuid(), is_root=is_root)
        return {"common_name": name, "exclude_cn_from_sans": True, "uri_sans": [f"spiffe://{trust_domain}"]}

    def _key_params(self) -> dict[str, object]:
        kind, bits = self.settings.key_kind
        return {"key_type": kind, "key_bits": bits}


def _is_of_trust_domain(pem: str, trust_domain: str) -> bool:
    """Return whether a CA certificate was made for this mesh, and not put into the mount for another use."""
    names = issuing.find_extension(issuing.load_certificate(pem), x509.SubjectAlternativeName)
    return names is not None and f"spiffe://{trust_domain}" in names.get_values_for_type(x509.UniformResourceIdentifier)


def _format_ttl(ttl: Duration) -> str:
    return f"{int(seconds(ttl))}s"

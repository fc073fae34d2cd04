"""An enrolled machine's private key and identity, in memory and in the data directory."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Callable, Sequence

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.env.base import Blocking, Clock, Files
from pyconsul_agent.errors import ConfigError, format_os_error
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, grants
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import SERVER, Grant, GrantRequest, Identity, Trust
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire.enrollment import EXTRAS_FILE, encode_extras, encode_identity, takeover_file

KEY_FILE = "enrollment.key"
ADMIN_FILE = "admin.token"


def load_machine_key(files: Files, data_dir: str, *, make: bool) -> issuing.Key:
    """Load the machine's key. If `make` is true, first create a missing one durably. Raises ConfigError."""
    path = f"{data_dir}/{KEY_FILE}"
    try:
        if make and not files.exists(path):
            files.write_atomic(path, issuing.key_pem(issuing.make_key()).encode())
        return issuing.load_key(files.read(path).decode("ascii", "replace"))
    except OSError as error:
        raise ConfigError(f"cannot save the machine's key: {format_os_error(error)}; check {data_dir}") from None
    except ValueError:
        raise ConfigError(f"{path} is damaged: run `cluster retire` for this node, and empty {data_dir}") from None


def write_identity(files: Files, path: str, identity: Identity) -> None:
    """Write the identity atomically and durably. Raises OSError."""
    data, takeover_terms = encode_identity(identity)
    # The identity file is the commit point, so it is written last. If it came first, a crash between the writes would
    # leave an identity whose takeover terms are missing.
    if takeover_terms:
        files.write_atomic(
            posixpath.join(posixpath.dirname(path), takeover_file(identity.grant.trust.restored)), takeover_terms
        )
    extras = encode_extras(identity.grant)
    extras_path = posixpath.join(posixpath.dirname(path), EXTRAS_FILE)
    if extras or files.exists(extras_path):
        files.write_atomic(extras_path, extras)
    files.write_atomic(path, data)


class IdentityStore:
    """Holds and persists this machine's identity. `apply_grant` is called with each new set of credentials.

    `identity` is ahead of `stored` until it has been written, which may take long if the disk is full.
    """

    def __init__(
        self,
        identity: Identity,
        key: issuing.Key,
        path: str,
        files: Files,
        blocking: Blocking,
        clock: Clock,
        apply_grant: Callable[[Grant], None],
    ) -> None:
        self.identity = self.stored = identity
        self.key = key
        self.fingerprint = certificates.fingerprint(key.public_key())
        self.changed = Notifier()
        self._path = path
        self._files = files
        self._blocking = blocking
        self._clock = clock
        self._apply_grant = apply_grant
        self._store_lock = asyncio.Lock()

    @property
    def trust(self) -> Trust:
        """The newest trust record that this machine knows."""
        return self.identity.grant.trust

    @property
    def now(self) -> int:
        """The current time in seconds since 1970."""
        return self._clock.wall_ns() // 10**9

    @property
    def renewal_in_s(self) -> float:
        """The seconds until the certificate is halfway through its lifetime, or 0 if it starts far in the future."""
        grant = self.identity.grant
        left_s = grant.ends - self.now
        if left_s - grant.lifetime_s > min(grant.lifetime_s, certificates.BACKDATED_S):
            return 0.0
        return max(0.0, left_s - grant.lifetime_s / 2)

    def request(self) -> GrantRequest:
        """Build this machine's request for new credentials."""
        is_server = self.identity.grant.role == SERVER
        return GrantRequest(
            name=self.identity.name,
            agent_token=grants.server_proof(self.trust, self.fingerprint) if is_server else "",
            generation=self.trust.generation,
            voucher=self.identity.grant.voucher,
        )

    def accept_grant(self, grant: Grant) -> None:
        """Start using new credentials, unless they were issued under an older trust record."""
        # The machine may have received a newer grant while this response was in transit. Going back would make it trust
        # a removed machine again, or drop a key that others already use.
        if grant.trust.generation >= self.trust.generation:
            self._apply_grant(grant)
            self.set_identity(replace(self.identity, grant=grant))

    def renew_own_certificate(self, trust: Trust, lifetime_s: int, https_names: Sequence[str] = ()) -> None:
        """Renew a server's certificate with its own copy of the CA key."""
        self.accept_grant(grants.make_grant(trust, SERVER, self.key.public_key(), self.now, lifetime_s, https_names))

    def set_identity(self, identity: Identity) -> None:
        """Replace the identity in memory. `store` writes it to disk."""
        if identity != self.identity:
            self.identity = identity
            self.changed.notify()

    async def store(self) -> None:
        """Make the identity durable. Raises OSError."""
        # Without the lock, two writes could finish out of order and leave the older identity on disk. The identity may
        # also change during the write, so record only the one that was written.
        async with self._store_lock:
            if (identity := self.identity) is not self.stored:
                await self._blocking(lambda: write_identity(self._files, self._path, identity))
                self.stored = identity

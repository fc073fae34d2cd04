"""Gossip encryption with AES-GCM. The keys come from `swim.keyring`, and `wire.gossip_crypto` defines the format."""

from __future__ import annotations

from collections.abc import Callable

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire.gossip_crypto import NONCE_LENGTH, Cipher, open_packet, seal_packet
from pyconsul_agent.wire.gossip_stream import StreamReader, wrap_stream


class AESCipher:
    """An AES-GCM implementation of `wire.gossip_crypto.Cipher`, with one key of 16, 24 or 32 bytes."""

    def __init__(self, key: bytes) -> None:
        self._aes: AESGCM = AESGCM(key)

    def seal(self, nonce: bytes, plaintext: bytes, aad: bytes) -> bytes:
        """Encrypt `plaintext`, and return the ciphertext followed by its tag."""
        return self._aes.encrypt(nonce, plaintext, aad)

    def open(self, nonce: bytes, ciphertext: bytes, aad: bytes) -> bytes | None:
        """Return the plaintext, or None if authentication fails."""
        try:
            return self._aes.decrypt(nonce, ciphertext, aad)
        except InvalidTag:
            return None


class GossipEncryption:
    """Encrypts outgoing data and decrypts incoming data. Without a keyring, it does neither."""

    def __init__(
        self,
        keyring: Keyring | None,
        token_bytes: Callable[[int], bytes],
        *,
        verify_incoming: bool = True,
        verify_outgoing: bool = True,
    ) -> None:
        self._token_bytes = token_bytes
        self._verify_incoming = verify_incoming
        self._verify_outgoing = verify_outgoing
        self._ciphers: tuple[Cipher, ...] = ()
        self.set_keyring(keyring)

    @property
    def is_on(self) -> bool:
        """Whether gossip encryption is enabled."""
        return bool(self._ciphers)

    def set_keyring(self, keyring: Keyring | None) -> None:
        """Replace the keyring. The first key is used for encryption."""
        self.keyring = keyring
        self._ciphers = tuple(AESCipher(key) for key in keyring.keys) if keyring is not None else ()

    def _outgoing(self) -> Cipher | None:
        return self._ciphers[0] if self._ciphers and self._verify_outgoing else None

    def _new_nonce(self, cipher: Cipher | None) -> bytes:
        return self._token_bytes(NONCE_LENGTH) if cipher is not None else b""

    def packet(self, data: bytes) -> bytes:
        """Wrap a datagram for sending."""
        cipher = self._outgoing()
        return data if cipher is None else seal_packet(data, cipher, self._new_nonce(cipher))

    def unpack(self, data: bytes) -> bytes:
        """Return the contents of a received datagram. Raises DecodeError."""
        return open_packet(data, self._ciphers, verify_incoming=self._verify_incoming)

    def stream(self, message: bytes, *, opens: bool, compress: bool = True) -> bytes:
        """Wrap a stream message for sending."""
        cipher = self._outgoing()
        return wrap_stream(message, cipher, self._new_nonce(cipher), opens=opens, compress=compress)

    def reader(self, *, opened: bool) -> StreamReader:
        """Return a reader for one stream message."""
        return StreamReader(self._ciphers, verify_incoming=self._verify_incoming, opened=opened)

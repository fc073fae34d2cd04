"""Makes the certificates of a simulated, enrolled cluster follow its seed and its clocks."""

from contextlib import contextmanager
from unittest.mock import patch

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from pyconsul_agent.app.enrollment import Enrollment
from pyconsul_agent.tls import contexts as tls
from pyconsul_agent.tls import issuing

NO_CHECK_TIME = 0x200000
"""OpenSSL's flag that leaves dates unchecked."""


@contextmanager
def seeded_keys(world):
    """Keys, serial numbers and signatures follow the seed: fingerprints order rows, and sizes decide delays."""
    draw = world.draw("keys")

    def make_key(kind="ec", bits=256):
        return ec.derive_private_key(draw.getrandbits(bits - 1) + 1, issuing.CURVES[bits])

    with (
        patch.object(issuing, "make_key", make_key),
        patch.object(x509, "random_serial_number", lambda: draw.getrandbits(150) + 1),
        deterministic_signatures(x509.CertificateBuilder),
        deterministic_signatures(x509.CertificateSigningRequestBuilder),
    ):
        yield


def deterministic_signatures(builder_class):
    """Return a patch that makes a builder derive ECDSA's random number from the key and the data (RFC 6979)."""
    original_sign = builder_class.sign

    def sign(builder, key, algorithm):
        is_ecdsa = isinstance(key, ec.EllipticCurvePrivateKey)
        return original_sign(builder, key, algorithm, ecdsa_deterministic=is_ecdsa or None)

    return patch.object(builder_class, "sign", sign)


@contextmanager
def simulated_dates():
    """OpenSSL knows only the real clock, so its check of dates is made after the handshake."""
    verify_as_go, init = tls.verify_as_go, Enrollment.__init__

    def at_any_date(context):
        verify_as_go(context)
        context.verify_flags |= NO_CHECK_TIME

    def judging(self, options, env, log, tokens, agent_tls, *args, **kwargs):
        init(self, options, env, log, tokens, agent_tls, *args, **kwargs)
        original_accepts = agent_tls.accepts

        def in_time(writer):
            peer = x509.load_der_x509_certificate(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
            trusted_cas = map(x509.load_der_x509_certificate, agent_tls.now.rpc_material.authorities)
            chain, now = [peer, *(ca for ca in trusted_cas if ca.subject == peer.issuer)], env.clock.wall_ns() / 1e9
            spans = [
                (certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp())
                for certificate in chain
            ]
            if all(not_before <= now <= not_after for not_before, not_after in spans):
                return original_accepts(writer)
            log.error("a certificate has expired or is not valid yet")
            return False

        agent_tls.accepts = in_time

    with patch.object(tls, "verify_as_go", at_any_date), patch.object(Enrollment, "__init__", judging):
        yield

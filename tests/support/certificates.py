"""Creates test certificates as an operator would, with one CA and the names that Consul expects."""

import datetime
import functools
import ipaddress

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER = "server.dc1.consul"
DAY = datetime.timedelta(days=1)
TEN_YEARS = (-3650 * DAY, 3650 * DAY)


def ed25519_key():
    """Generate an Ed25519 key. Its fixed-length signatures keep handshakes, and so simulations, reproducible."""
    return ed25519.Ed25519PrivateKey.generate()


def p256_key():
    """Generate a P-256 key, as `tls cert create` does. It also works with TLS 1.2 and older."""
    return ec.generate_private_key(ec.SECP256R1())


@functools.cache
def rsa_key():
    """Return an RSA key that all tests share, because generating one is slow."""
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


class Authority:
    """A CA that signs certificates, all with the same key type. With `signed_by`, it is an intermediate CA."""

    def __init__(self, name="Test CA", *, signed_by=None, make_key=ed25519_key, permitted_domains=(), valid=TEN_YEARS):
        self._make_key = make_key
        self.key = make_key()
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        issuer = signed_by or self
        builder = _builder(self.name, issuer.name, self.key, valid)
        usage = x509.KeyUsage(*[False] * 5, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False)
        builder = builder.add_extension(usage, critical=True)
        if permitted_domains:
            builder = builder.add_extension(
                x509.NameConstraints(list(map(x509.DNSName, permitted_domains)), None), True
            )
        self.certificate = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True).sign(
            issuer.key, _digest(issuer.key)
        )
        self.pem = self.certificate.public_bytes(serialization.Encoding.PEM).decode()
        self.key_pem = private(self.key)

    def sign(self, *names, valid=(-DAY, 30 * DAY), usages=("server", "client"), key=None):
        """Issue a certificate for DNS names and addresses, and return the certificate and key as PEM."""
        key = key or self._make_key()
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, names[0])])
        purposes = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}
        certificate = (
            _builder(subject, self.name, key, valid)
            .add_extension(x509.SubjectAlternativeName([_general(name) for name in names]), critical=False)
            .add_extension(x509.ExtendedKeyUsage([purposes[usage] for usage in usages]), critical=False)
            .sign(self.key, _digest(self.key))
        )
        return certificate.public_bytes(serialization.Encoding.PEM).decode(), private(key)


class ServerFiles:
    """The files of a certificate that all servers in a datacenter share, and the flags for using it.

    The keys work with every Consul version. HTTPS does not require a client certificate, because load generators have
    none.
    """

    def __init__(self, folder, *, https_port=-1):
        authority = Authority(make_key=p256_key)
        certificate, key = authority.sign(SERVER, "localhost", valid=(-3650 * DAY, 3650 * DAY))
        self.ca, self.certificate, self.key = (folder / name for name in ("ca.pem", "cert.pem", "key.pem"))
        for path, content in ((self.ca, authority.pem), (self.certificate, certificate), (self.key, key)):
            path.write_text(content)
        settings = [
            f'ca_file="{self.ca}"', f'cert_file="{self.certificate}"', f'key_file="{self.key}"',
            "verify_incoming_rpc=true", "verify_server_hostname=true", f"ports{{https={https_port}}}",
        ]  # fmt: skip
        self.flags = [f"-hcl={setting}" for setting in settings]


def private(key, form=serialization.PrivateFormat.PKCS8, passphrase=b""):
    """Serialize a private key as PEM."""
    encryption = serialization.BestAvailableEncryption(passphrase) if passphrase else serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, encryption).decode()


def _digest(key):
    return None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()


def _builder(subject, issuer, key, valid):
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now + valid[0])
        .not_valid_after(now + valid[1])
    )


def _general(name):
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)

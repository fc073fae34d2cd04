"""A fake Vault for simulated networks, with the parts of the PKI engine that the Connect CA uses."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

from cryptography import x509

from pyconsul_agent.tls import issuing

TOKEN = "token-of-vault"


class BadRequest(Exception):
    """An error that is returned to the client with status 400."""


class Mount:
    """A PKI mount. As in Vault 1.11 and later, an additional issuer signs only after it becomes the default."""

    def __init__(self, now):
        self.now, self.issuers, self.default, self.pending, self.roles = now, [], 0, None, set()
        self.deleted = []
        """The paths of the deleted issuers and keys."""
        self.above, self.max_lease_ttl = [], ""

    def write(self, path, body):
        """Handle a write and return the response's `data` field."""
        match path.split("/"):
            case ["root", "generate", "internal"]:
                key = issuing.make_key(body["key_type"], body["key_bits"])
                text = issuing.issue(self._template(body, key.public_key(), ca=True), key)
                self.issuers.append((key, issuing.load_certificate(text)))
                return {"certificate": text}
            case ["intermediate", "generate", "internal"]:
                self.pending = issuing.make_key(body["key_type"], body["key_bits"])
                return {"csr": issuing.signing_request(self.pending, *body["uri_sans"])}
            case ["intermediate", "set-signed"]:
                self.issuers.append((self.pending, issuing.load_certificate(body["certificate"])))
                return {"imported_issuers": [str(len(self.issuers) - 1)]}
            case ["config", "issuers"]:
                self.default = int(body["default"])
                return {}
            case ["roles", name]:
                self.roles.add(name)
                return {}
            case ["root" as issuer, "sign-self-issued"] | ["issuer", issuer, "sign-self-issued"]:
                root = issuing.load_certificate(body["certificate"])
                signer = self.issuers[self.default if issuer == "root" else int(issuer)]
                validity = root.not_valid_before_utc, root.not_valid_after_utc
                return {"certificate": issuing.cross_sign(root, 1, validity, *signer)}
            case [area, name] if path == "root/sign-intermediate" or (area == "sign" and name in self.roles):
                key = x509.load_pem_x509_csr(body["csr"].encode()).public_key()
                template = self._template(body, key, ca=area == "root")
                if not template.ca and template.validity[1] > self.issuers[self.default][1].not_valid_after_utc:
                    raise BadRequest("the leaf would outlive its issuer")
                return {"certificate": issuing.issue(template, *self.issuers[self.default])}
        raise AssertionError(f"Vault has no {path}")

    def _template(self, body, key, *, ca):
        now = datetime.fromtimestamp(self.now(), UTC)
        return issuing.CertificateTemplate(
            serial=x509.random_serial_number(), subject=issuing.common_name(body["common_name"]), public_key=key,
            validity=(now, now + timedelta(seconds=int(body["ttl"].removesuffix("s")))), ca=ca,
            names=[x509.UniformResourceIdentifier(uri) for uri in body["uri_sans"]],
        )  # fmt: skip


class Vault:
    """The fake Vault server. `now` returns the Unix time in seconds."""

    def __init__(self, now):
        self.now, self.mounts, self.renewals, self.sealed = now, {}, 0, False
        self.period_s, self.lifetime_s = 3600, float("inf")
        self.tokens = {TOKEN: (now(), now())}
        """Maps each token to the times of its creation and last renewal."""
        self.destroyed_secret_ids = set()
        """Secret IDs whose login is refused."""
        self.logins_fail = False
        self.allows_delete = True
        self.logins, self.active = [], ""
        """The path and body of each login, and the address that a standby redirects clients to."""

    def protocol(self):
        """Return a protocol instance for a new connection."""
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._serve)

    async def _serve(self, reader, writer):
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except ConnectionResetError, asyncio.IncompleteReadError:  # the agent stopped while connecting
            writer.close()
            return
        first, *lines = head.decode().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        body = json.loads(await reader.readexactly(int(headers.get("Content-Length", 0))) or "{}")
        method, path, _ = first.split()
        status, answer = self._answer(method, path.removeprefix("/v1/"), body, headers.get("X-Vault-Token"))
        text = answer if isinstance(answer, str) else json.dumps(answer)
        location = f"Location: {answer}\r\n" if status == 307 else ""
        writer.write(f"HTTP/1.1 {status} -\r\n{location}Content-Length: {len(text)}\r\n\r\n{text}".encode())
        writer.close()

    def _left_s(self, token):
        created_at, renewed_at = self.tokens.get(token, (0, 0))
        return min(renewed_at + self.period_s, created_at + self.lifetime_s) - self.now()

    def _answer(self, method, path, body, token):
        if self.active:
            return 307, f"{self.active}/v1/{path}"
        name, _, rest = path.partition("/")
        mount = self.mounts.get(name)
        if self.sealed:
            return 503, {"errors": ["Vault is sealed"]}
        if mount and rest == "ca/pem":
            return (200, issuing.certificate_pem(mount.issuers[mount.default][1])) if mount.issuers else (204, "")
        if mount and rest.startswith(("ca_chain", "issuers?")):
            pems = [
                issuing.certificate_pem(certificate) for certificate in (mount.issuers[mount.default][1], *mount.above)
            ]
            return 200, "".join(pems) if rest == "ca_chain" else {"data": {"keys": [*range(len(mount.issuers))]}}
        if mount and rest.startswith("issuer/") and rest.endswith("/pem"):
            return 200, issuing.certificate_pem(mount.issuers[int(rest.split("/")[1])][1])
        if name == "auth" and "/login" in rest:
            self.logins.append((path, body))
            if self.logins_fail:
                return 500, {"errors": ["no directory"]}
            if body.get("secret_id") in self.destroyed_secret_ids:
                return 400, {"errors": ["invalid role or secret ID"]}
            self.tokens[token := f"login-{len(self.logins)}"] = self.now(), self.now()
            return 200, {"auth": {"client_token": token}}
        if self._left_s(token) <= 0 or (method == "DELETE" and not self.allows_delete):
            return 403, {"errors": ["permission denied"]}
        if method == "DELETE":
            mount.deleted.append(rest)
            return 204, ""
        if method == "GET" and rest.startswith("issuer/"):
            return 200, {"data": {"key_id": rest.removeprefix("issuer/")}}
        if rest == "token/renew-self":
            self.renewals += 1
            self.tokens[token] = self.tokens[token][0], self.now()
            return 200, {"auth": {"lease_duration": self._left_s(token)}}
        if name == "auth":
            return 200, {"data": {"renewable": True, "ttl": self._left_s(token), "creation_ttl": self.period_s}}
        if name == "sys" and rest.endswith("/tune"):
            self.mounts[rest.split("/")[1]].max_lease_ttl = body["max_lease_ttl"]
            return 204, ""
        if name == "sys":
            self.mounts[rest.removeprefix("mounts/")] = Mount(self.now)
            return 204, ""
        try:
            return (200, {"data": mount.write(rest, body)}) if mount else (404, {"errors": ["no handler for route"]})
        except BadRequest as error:
            return 400, {"errors": [str(error)]}

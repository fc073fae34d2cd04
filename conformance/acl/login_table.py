"""JWT login cases: a table of auth methods, binding rules and tokens, each run with every key source.

    python -m conformance.acl.login_table URL TOKEN [--record]

This runs the cases against the agent at URL, which must be local and have ACLs enabled. It prints the differences from
Consul 1.16.4's verdicts in `golden/acl/logins.json`. A verdict is the bound name, `denied` (no rule applies), `refused`
(invalid token), or `no method` or `no rule` (the method or rule could not be written).
"""

import base64
import functools
import hmac
import http.server
import json
import re
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.certificates import Authority, ed25519_key, p256_key, rsa_key
from tests.support.identity_provider import encoded, public_pem, signature

GOLDEN = Path(__file__).parents[1] / "golden" / "acl" / "logins.json"
SOURCES = ("static", "jwks", "discovery")
ABSENT = object()
"""Marks a claim that should be omitted."""
MAPPINGS = {
    "ClaimMappings": {"team": "team", "/org/unit": "unit", "/org/rooms/1": "room", "/a~1b": "slash"},
    "ListClaimMappings": {"groups": "groups"},
}


@functools.cache
def key(name):
    """Return the private key with this name."""
    makers = {"rsa": rsa_key, "ed": ed25519_key, "p256": p256_key, "other": p256_key}
    curves = {"p224": ec.SECP224R1, "p384": ec.SECP384R1, "p521": ec.SECP521R1, "k1": ec.SECP256K1}
    return makers[name]() if name in makers else ec.generate_private_key(curves[name]())


def jwk(private):
    """Return the public part of a key as a JSON Web Key."""
    public = private.public_key()
    if private is key("ed"):
        return {"kty": "OKP", "crv": "Ed25519", "x": encoded(public.public_bytes_raw())}
    numbers, size = public.public_numbers(), (public.key_size + 7) // 8
    if private is key("rsa"):
        return {"kty": "RSA", "n": encoded(numbers.n.to_bytes(size)), "e": "AQAB"}
    x, y = (encoded(number.to_bytes(size)) for number in (numbers.x, numbers.y))
    return {"kty": "EC", "crv": f"P-{public.key_size}", "x": x, "y": y}


def identity(value):
    """Return the value unchanged."""
    return value


@dataclass
class Row:
    """One login case.

    `times` are in seconds from now. `pem`, `keys`, `head`, `payload` and `token` each transform the part of the same
    name.
    """

    claims: dict = field(default_factory=dict)
    times: dict = field(default_factory=lambda: {"iat": 0, "exp": 600})
    config: dict = field(default_factory=dict)
    selector: str = ""
    bind: str = "web"
    key: str = "p256"
    signer: str = ""
    algorithm: str = "ES256"
    header: dict = field(default_factory=dict)
    pem: Callable = identity
    keys: Callable = lambda row: [row]
    head: Callable = identity
    payload: Callable = identity
    token: Callable = identity
    sources: tuple = SOURCES

    def method(self, source, url):
        """Return the auth method's `Config`, assuming that `pages` are served at `url`."""
        if source == "static":
            return MAPPINGS | {"JWTValidationPubKeys": [self.pem(public_pem(key(self.key)))]} | self.config
        if source == "jwks":
            return MAPPINGS | {"JWKSURL": f"{url}/keys"} | self.config
        return MAPPINGS | {"OIDCDiscoveryURL": url, "JWTSupportedAlgs": ["ES256", "RS256", "PS512"]} | self.config

    def pages(self, url):
        """Return the identity provider's documents, keyed by URL."""
        return {
            f"{url}/.well-known/openid-configuration": {"issuer": url, "jwks_uri": f"{url}/keys"},
            f"{url}/keys": {"keys": self.keys(jwk(key(self.key)) | {"kid": "k"})},
        }

    def credential(self, url, now):
        """Return the signed token."""
        times = {name: now + offset for name, offset in self.times.items()}
        claims = {name: value(now) if callable(value) else value for name, value in self.claims.items()}
        claims = {name: value for name, value in ({"iss": url} | times | claims).items() if value is not ABSENT}
        head = encoded(self.head(json.dumps({"alg": self.algorithm, "kid": "k"} | self.header).encode()))
        payload = self.payload(json.dumps(claims).encode())
        signing_input = f"{head}.".encode() + (
            payload if self.header.get("b64") is False else encoded(payload).encode()
        )
        if self.algorithm == "HS256":
            proof = hmac.digest(b"shared", signing_input, "sha256")
        else:
            proof = signature(key(self.signer or self.key), signing_input, self.algorithm)
        return self.token(f"{head}.{encoded(payload)}.{encoded(proof)}")


def _time_cases():
    for times in (
        {}, {"iat": 0}, {"iat": -180}, {"iat": -240}, {"iat": 30}, {"iat": 90}, {"nbf": 0}, {"nbf": -240},
        {"exp": 100}, {"exp": 180}, {"exp": 3600}, {"exp": -20}, {"iat": -300, "exp": -20}, {"iat": -300, "exp": -90},
        {"nbf": 30, "exp": 600}, {"nbf": 90, "exp": 600}, {"iat": 90, "nbf": 0, "exp": 600}, {"iat": -999, "nbf": 0},
    ):  # fmt: skip
        yield f"times {times}", Row(times=times)
    for name, times in (
        ("ClockSkewLeeway", {"iat": -300, "exp": -20}), ("ClockSkewLeeway", {"iat": -300, "exp": -200}),
        ("ExpirationLeeway", {"iat": -100}), ("ExpirationLeeway", {"iat": -280}), ("NotBeforeLeeway", {"exp": 280}),
    ):  # fmt: skip
        for leeway in (-1, "5m", "-1s", 300 * 10**9, "300", "soon"):
            yield f"times {times} with {name} {leeway!r}", Row(times=times, config={name: leeway})
    for name in ("iat", "nbf", "exp"):
        for value in (None, 0, -5, True, "soon", [], 1e30):
            yield f"{name} is {value!r}", Row({name: value})
        offset = 600 if name == "exp" else 0
        yield f"{name} is quoted", Row({name: lambda now, offset=offset: str(now + offset)})
        yield f"{name} has a fraction", Row({name: lambda now, offset=offset: now + offset + 0.5})
    yield "exp in capitals", Row({"EXP": 5})


def _party_cases():
    for bound in ([], ["a", "b"]):
        for audience in (ABSENT, None, "", "b", "B", "c", [], [""], ["c", "b"], ["c"], ["b", 1], ["b", None], 0, {}):
            name = "absent" if audience is ABSENT else repr(audience)
            yield f"aud {name} for {bound}", Row({"aud": audience}, config={"BoundAudiences": bound})
    for bound in ("", "us"):
        for issuer in (ABSENT, None, "us", "US", 7):
            name = "absent" if issuer is ABSENT else repr(issuer)
            yield f"iss {name} for {bound!r}", Row({"iss": issuer}, config={"BoundIssuer": bound})
    yield "iss of the provider for 'us'", Row(config={"BoundIssuer": "us"})
    for name in ("sub", "jti", "nonce"):
        for value in (7, None):
            yield f"{name} is {value}", Row({name: value})


def _selector_cases():
    for team in (ABSENT, None, "", "bank", "BANK", "shop"):
        for selector in (
            '"team" in value', '"team" not in value', "value is empty", "value is not empty", 'value.team == ""',
            'value.team != ""', "value.team == bank", "value.team != bank", "an in value.team", "an not in value.team",
            'value.team matches "^b"', 'value.team not matches "^b"',
        ):  # fmt: skip
            name = "absent" if team is ABSENT else repr(team)
            yield f"team {name}: {selector}", Row({"team": team}, selector=selector, sources=("static",))
    for groups in (ABSENT, None, [], [""], "", "a", ["", "a"], [1, True], [None], [["a"]], {"a": 1}):
        for selector in (
            "groups in list", "list is empty", "list.groups is empty", "list.groups is not empty", "a in list.groups",
            '"" in list.groups', "a not in list.groups", '"1" in list.groups',
        ):  # fmt: skip
            name = "absent" if groups is ABSENT else repr(groups)
            yield f"groups {name}: {selector}", Row({"groups": groups}, selector=selector, sources=("jwks",))


def _bind_name_cases():
    for team in (ABSENT, "", "Shop", "a b", "a*", 7, -7, 7.9, 1e3, 2**53 + 1, True, ["a"], {"a": 1}):
        yield f"binds team {'absent' if team is ABSENT else repr(team)}", Row({"team": team}, bind="x${value.team}x")
    claims = {"org": {"unit": "u", "rooms": ["r0", "r1"]}, "a/b": "s"}
    for bind in ("${value.unit}", "${ value.room }", "${value.slash}", "${value.no}", "${list.groups}", '${"web"}'):
        yield f"binds {bind}", Row(claims, bind=bind)
    for team in ("bank", "BANK", "ban\N{KELVIN SIGN}", "Shop"):
        for selector in (
            "value.team != bank", "value.team != Bank", "not value.team == bank", "ank not in value.team",
            'value.team not matches "^bank$"', "value.team == Shop", "not value.team != Shop", "value.team == bank",
        ):  # fmt: skip
            row = Row({"team": team}, selector=selector, bind="${value.team}", sources=("static",))
            yield f"binds team {team!a} if {selector}", row


def _as_json(token, *, count=0, **fields):
    head, payload, proof = token.split(".")
    signature_entry = {"protected": head, "signature": proof, **fields}
    return json.dumps({"payload": payload} | ({"signatures": [signature_entry] * count} if count else signature_entry))


def _token_cases():
    for name, change in {
        "with a line end": lambda token: token + "\r\n",
        "between spaces": lambda token: f" {token} ",
        "in lines": lambda token: "\n".join(token[offset : offset + 64] for offset in range(0, len(token), 64)),
        "with padding": lambda token: token + "==",
        "with other unused bits": lambda token: token[:-1] + chr(ord(token[-1]) + 1),
        "after Bearer": lambda token: f"Bearer {token}",
        "after a byte order mark": lambda token: f"\ufeff{token}",
        "of two parts": lambda token: token.rpartition(".")[0],
        "of four parts": lambda token: token + ".",
        "without signature": lambda token: token.rpartition(".")[0] + ".",
        "empty": lambda token: "",
        "as flat JSON": _as_json,
        "as JSON with a header": lambda token: _as_json(token, header={"alg": "none", "x": 1}),
        "as JSON with one signature": lambda token: _as_json(token, count=1),
        "as JSON with two signatures": lambda token: _as_json(token, count=2),
    }.items():
        yield f"token {name}", Row(token=change)
    for header in (
        {"kid": "other"}, {"kid": ""}, {"kid": None}, {"kid": 7}, {"alg": "none"}, {"alg": "es256"}, {"typ": "x"},
        {"crit": []}, {"crit": ["exp"]}, {"crit": ["b64"], "b64": True}, {"crit": ["b64"], "b64": False},
    ):  # fmt: skip
        yield f"header {header}", Row(header=header)
    for name, change in {
        "with a name twice": lambda text: b'{"x":1,"x":2,' + text[1:],
        "with NaN": lambda text: b'{"x":NaN,' + text[1:],
        "with bytes that are no UTF-8": lambda text: b'{"x":"\xff",' + text[1:],
        "after a byte order mark": lambda text: b"\xef\xbb\xbf" + text,
        "in UTF-16": lambda text: text.decode().encode("utf-16"),
        "in a list": lambda text: b"[" + text + b"]",
    }.items():
        yield f"header {name}", Row(head=change)
        yield f"claims {name}", Row(payload=change)


def _make_relabeler(label):
    return lambda pem: pem.replace("PUBLIC KEY", label)


def _pkcs1(_):
    return key("rsa").public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.PKCS1).decode()


def _certificate(_):
    return Authority().sign("issuer", key=key("rsa"))[0]


def _key_cases():
    for name, algorithms in {
        "rsa": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"), "ed": ("EdDSA",),
        "p256": ("ES256", "ES384"), "p384": ("ES384",), "p521": ("ES512",),
    }.items():  # fmt: skip
        for algorithm in algorithms:
            yield f"{algorithm} by {name}", Row(key=name, algorithm=algorithm)
    for name in ("p224", "k1"):
        yield f"ES256 by {name}", Row(key=name, sources=("static",))
    yield "signed by another key", Row(signer="other")
    yield "ES256 where none is named", Row(config={"JWTSupportedAlgs": []})
    yield "ES256 where RS256 is named", Row(config={"JWTSupportedAlgs": ["RS256"]})
    yield "HS256 is named", Row(config={"JWTSupportedAlgs": ["HS256"]})
    for name, change in {
        "labeled RSA PUBLIC KEY": _make_relabeler("RSA PUBLIC KEY"),
        "labeled CERTIFICATE": _make_relabeler("CERTIFICATE"),
        "labeled KEY": _make_relabeler("KEY"),
        "with CRLF": lambda pem: pem.replace("\n", "\r\n"),
        "between text": lambda pem: f"the key\n{pem}its end",
        "with headers": lambda pem: pem.replace("-----\n", "-----\nComment: a-b\n\n", 1),
        "with a long line": lambda pem: re.sub(r"(?<!-)\n(?!-)", "", pem),
        "without its frame": lambda pem: "".join(pem.splitlines()[1:-1]),
        "before a certificate": lambda pem: pem + Authority().pem,
        "after another key": lambda pem: public_pem(key("other")) + pem,
        "in PKCS #1": _pkcs1,
        "in a certificate": _certificate,
        "in a certificate labeled as a key": lambda pem: _certificate(pem).replace("CERTIFICATE", "PUBLIC KEY"),
    }.items():  # fmt: skip
        yield f"key {name}", Row(key="rsa", algorithm="RS256", pem=change, sources=("static",))


def _key_sets():
    def with_(**fields):
        return lambda row: [row | fields]

    for name, change in {
        "is empty": lambda row: [],
        "has another key of that name first": lambda row: [jwk(key("other")) | {"kid": "k"}, row],
        "has an unknown kind of key too": lambda row: [{"kty": "new"}, row],
        "has a key without name": with_(kid=""),
        "has a key for signatures": with_(use="sig"),
        "has a key for encryption": with_(use="enc"),
        "has a key of an empty use": with_(use=""),
        "has a key for another algorithm": with_(alg="RS512"),
        "has a leading zero": lambda row: [row | {"n": encoded(b"\0" + base64.urlsafe_b64decode(row["n"] + "=="))}],
        "has a line end in a number": lambda row: [row | {"n": row["n"] + "\n"}],
    }.items():
        yield f"key set {name}", Row(key="rsa", algorithm="RS256", keys=change, sources=SOURCES[1:])
    private = encoded(key("p256").private_numbers().private_value.to_bytes(32))
    yield "key set has the private key", Row(keys=with_(d=private), sources=SOURCES[1:])
    shared_keys = [{"kty": "oct", "kid": "k", "k": encoded(b"shared")}]
    yield "key set has a shared secret", Row(algorithm="HS256", keys=lambda _: shared_keys, sources=SOURCES[1:])


def rows():
    """List all cases as (name, key source, row)."""
    for family in (_time_cases, _party_cases, _selector_cases, _bind_name_cases, _token_cases, _key_cases, _key_sets):
        for name, row in family():
            for source in row.sources:
                yield f"{source}: {name}", source, row


def _acl_request(agent, verb, path, body, token=""):
    headers = {"X-Consul-Token": token} if token else {}
    request = urllib.request.Request(f"{agent}/v1/acl/{path}", json.dumps(body).encode(), headers, method=verb)
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None


def _verdict(agent, token, name, config, row, url):
    if _acl_request(agent, "PUT", "auth-method", {"Name": name, "Type": "jwt", "Config": config}, token)[0] != 200:
        return "no method"
    rule = {"AuthMethod": name, "BindType": "service", "BindName": row.bind, "Selector": row.selector}
    if _acl_request(agent, "PUT", "binding-rule", rule, token)[0] != 200:
        return "no rule"
    login = {"AuthMethod": name, "BearerToken": row.credential(url, int(time.time()))}
    status, login_token = _acl_request(agent, "POST", "login", login)
    return (
        login_token["ServiceIdentities"][0]["ServiceName"] if login_token else {403: "denied", 500: "refused"}[status]
    )


def collect_verdicts(agent, token):
    """Run all cases against an agent, and return the verdicts by case name."""
    pages = {}

    class Provider(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(pages[url + self.path]).encode())

        def log_message(self, *_):
            pass

    verdict_by_case = {}
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for number, (name, source, row) in enumerate(rows()):
            pages.update(row.pages(url))
            verdict_by_case[name] = _verdict(agent, token, f"row-{number}", row.method(source, url), row, url)
        server.shutdown()
    return verdict_by_case


if __name__ == "__main__":
    answers = collect_verdicts(*sys.argv[1:3])
    if "--record" in sys.argv:
        GOLDEN.write_text(json.dumps(answers, indent=0) + "\n")
    for row_name, recorded in json.loads(GOLDEN.read_text()).items():
        if answers[row_name] != recorded:
            print(f"{row_name}: {answers[row_name]}; Consul: {recorded}")
    print(len(answers), "rows")

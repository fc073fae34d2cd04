"""What test_logins.py shares with other tests."""


def make_claims(site, *, age_s=0, **overrides):
    now = site.env.clock.wall_ns() // 10**9 - age_s
    return {"sub": "Web", "iat": now, "exp": now + 3600, **overrides}


def jwt_method(**config):
    return {"Name": "m", "Type": "jwt", "Config": {"ClaimMappings": {"sub": "name"}, **config}}


def make_binding_rule(kind="service", name="${value.name}", **fields):
    return {"AuthMethod": "m", "BindType": kind, "BindName": name, **fields}

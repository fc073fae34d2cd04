"""What test_logins.py shares with other tests."""


def claims(site, *, age_s=0, **more):
    now = site.env.clock.wall_ns() // 10**9 - age_s
    return {"sub": "Web", "iat": now, "exp": now + 3600, **more}


def jwt_method(**config):
    return {"Name": "m", "Type": "jwt", "Config": {"ClaimMappings": {"sub": "name"}, **config}}


def binding(kind="service", name="${value.name}", **more):
    return {"AuthMethod": "m", "BindType": kind, "BindName": name, **more}

"""The web interface's routes on enrolled agents: codes that log in once, and the ends of certificates."""

import asyncio
import json

import pytest

from pyconsul_agent.ops.cluster.enrollment.ui_enrolled import CODE_TTL_S, PREFIX
from tests.sim.enrollment_support import simulate


async def new_code(site, token=None):
    status, text = await site.said(f"POST {PREFIX}login-code", token=token)
    assert status == 200, text
    site.secrets.add(code := json.loads(text)["Code"])
    return code


def login(site, code):
    return site.said(f"POST {PREFIX}login", code, token="")


def test_login_code_yields_one_expiring_token():
    async def scenario(site):
        await site.serving(await site.found())
        code = await new_code(site)
        assert (await site.said("GET /v1/acl/tokens", token=code))[0] == 403
        assert [(await login(site, wrong_code))[0] for wrong_code in ("", code[:-1], site.admin)] == [403] * 3
        answers = sorted(await asyncio.gather(login(site, code), login(site, code)))
        assert [status for status, _ in answers] == [200, 403]
        site.secrets.add(secret := json.loads(answers[0][1])["SecretID"])
        assert site.admin not in answers[0][1]
        assert (await site.said("GET /v1/acl/tokens", token=secret))[0] == 200
        site.jump(8 * 3600 + 1)
        assert (await site.said("GET /v1/acl/tokens", token=secret))[0] == 403

    simulate(scenario)


@pytest.mark.gate
def test_login_code_needs_acl_write_and_expires_with_creator():
    async def scenario(site):
        node = await site.found()
        await site.serving(node)
        for token in ("", site.grant(node)["AgentToken"], site.read(node, "recovery.token").strip()):
            assert (await site.said(f"POST {PREFIX}login-code", token=token))[0] == 403
            assert (await site.said(f"GET {PREFIX}certificates", token=token))[0] == 403
        maker = await site.ok("PUT /v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        orphan, expiring_code = await new_code(site, maker["SecretID"]), await new_code(site)
        await site.ok(f"DELETE /v1/acl/token/{maker['AccessorID']}")
        assert (await login(site, orphan))[0] == 403
        await asyncio.sleep(CODE_TTL_S)
        assert (await login(site, expiring_code))[0] == 403

    simulate(scenario)


@pytest.mark.gate
def test_certificate_list_matches_live_machines():
    async def scenario(site):
        server = await site.found()
        await site.serving(server)
        client = await site.join(await site.token())
        expiries = {node.name: site.grant(node)["Ends"] for node in (server, client)}
        for node in (server, client):
            assert await site.ok(f"GET {PREFIX}certificates", at=node) == expiries
        client.kill()
        await asyncio.sleep(30)
        assert await site.ok(f"GET {PREFIX}certificates") == {"n1": expiries["n1"]}

    simulate(scenario)


def test_login_records_user_name():
    async def scenario(site):
        await site.serving(await site.found())
        assert (await site.said(f"POST {PREFIX}login-code?user=a%0Ab"))[0] == 400
        code = (await site.ok(f"POST {PREFIX}login-code?user=ops"))["Code"]
        assert json.loads((await login(site, code))[1])["Description"] == "ops (login by pyconsul ui)"

    simulate(scenario)


def test_logout_deletes_a_links_token_whatever_its_description_and_no_lookalike():
    async def scenario(site):
        await site.serving(await site.found())
        token = json.loads((await login(site, await new_code(site)))[1])
        path = f"/v1/acl/token/{token['AccessorID']}"
        clone = await site.ok(f"PUT {path}/clone", {"Description": token["Description"]})
        await site.ok(f"PUT {path}", {"Description": "renamed", "Policies": token["Policies"]})
        for secret, logout_status, later_status in ((clone["SecretID"], 403, 200), (token["SecretID"], 200, 403)):
            assert (await site.said("POST /v1/acl/logout", token=secret))[0] == logout_status
            assert (await site.said("GET /v1/acl/tokens", token=secret))[0] == later_status

    simulate(scenario)

"""Vault as production runs it: logins, short tokens, standbys, a company's root, rotation inside a mount."""

import asyncio
from itertools import pairwise

import pytest

from pyconsul_agent.agent.outgoing.request import BadRequest, Request, follow_redirect
from pyconsul_agent.server.ca.settings import CASettings, initial_configuration, vault_settings
from pyconsul_agent.server.ca.vault_login import LoginFailures, auth_method
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.tls import issuing
from tests.sim.connect_ca_support import CONFIGURE, ON, ROOTS, active
from tests.sim.connect_intermediates_support import ON_VAULT, VAULT, path_to, start_vault
from tests.support.acl_cluster import USER_ADDRESS, simulate
from tests.support.vault import Mount

APPROLE = VAULT | {"Token": "", "AuthMethod": {"Type": "approle", "Params": {"role_id": "r", "secret_id": "tiger"}}}
CA_FIELDS = {"key_type": "ec", "key_bits": 256, "ttl": "315360000s", "uri_sans": ["spiffe://company"]}


def ca_error_lines(site):
    return [line for line in site.log if "[ERROR]" in line and "Connect CA" in line]


@pytest.mark.gate
def test_short_period_token_is_renewed_in_time():
    async def scenario(site):
        api = await site.server(connect=ON)
        first, vault = await active(api), await start_vault(site)
        vault.period_s = 20
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT})
        await asyncio.sleep(200)
        await path_to(first, api)
        assert ca_error_lines(site) == []

    simulate(scenario)


@pytest.mark.gate
def test_auth_method_logs_in_again_only_on_expiry_or_revocation():
    async def scenario(site):
        vault = await start_vault(site)
        vault.period_s, vault.lifetime_s = 60, 200
        api = await site.server(connect=ON_VAULT | {"ca_config": APPROLE})
        root = await active(api)
        await path_to(root, api)
        assert vault.logins == [("auth/approle/login", {"role_id": "r", "secret_id": "tiger"})]
        await asyncio.sleep(230)
        assert len(vault.logins) == 2
        vault.tokens.clear()
        await path_to(root, api)
        assert (len(vault.logins), ca_error_lines(site)) == (3, [])
        assert "tiger" not in "".join(site.log)

    simulate(scenario)


@pytest.mark.gate
def test_leaf_requests_do_not_retry_denied_login():
    async def scenario(site):
        vault = await start_vault(site)
        api = await site.server(connect=ON_VAULT | {"ca_config": APPROLE})
        await asyncio.sleep(10)
        vault.destroyed_secret_ids.add("tiger")
        vault.tokens.clear()
        for number in range(30):
            status, text = await api.said(f"GET /v1/agent/connect/ca/leaf/s{number}")
            assert status == 500 and "invalid role or secret ID" in text
            await asyncio.sleep(4)
        assert len(vault.logins) == 1 + 2

    simulate(scenario)


def test_denied_login_count_survives_config_changes():
    async def scenario(site):
        vault = await start_vault(site)
        api = await site.server(connect=ON_VAULT | {"ca_config": APPROLE})
        root = await active(api)
        for number in range(6):
            vault.destroyed_secret_ids.add(secret := f"typo-{number}")
            method = {"Type": "approle", "Params": {"role_id": "r", "secret_id": secret}}
            status, text = await api.said(CONFIGURE, {"Provider": "vault", "Config": APPROLE | {"AuthMethod": method}})
            assert (status, "not retrying this login" in text) == (500, number >= 4), text
        assert len(vault.logins) == 1 + 4
        vault.tokens.clear()
        await asyncio.sleep(10)
        await path_to(root, api)  # the credentials in use still log in

    simulate(scenario)


@pytest.mark.gate
def test_leaf_requests_back_off_after_login_error():
    async def scenario(site):
        vault = await start_vault(site)
        api = await site.server(connect=ON_VAULT | {"ca_config": APPROLE})
        root = await active(api)
        await asyncio.sleep(10)
        vault.logins_fail = True
        vault.tokens.clear()
        for number in range(30):
            status, text = await api.said(f"GET /v1/agent/connect/ca/leaf/s{number}")
            assert status == 500 and "no directory" in text
            await asyncio.sleep(1)
        assert len(vault.logins) <= 1 + 6
        vault.logins_fail = False
        await asyncio.sleep(16)
        await path_to(root, api)

    simulate(scenario)


def test_failed_logins_stay_below_vault_lockout_threshold():
    refusals, attempt_times = LoginFailures("approle"), []
    for now in range(0, 7200, 5):
        body = b"%d" % (now // 100)  # ever other credentials, and all are wrong
        if refusals.wait_s(body, now) <= 0:
            refusals.add(body, "refused", now)
            attempt_times.append(now)
    assert attempt_times[:3] == [0, 30, 100] and len(attempt_times) > 20
    assert all(
        max(b - a for a, b in pairwise(attempt_times[start : start + 5])) > 900
        for start in range(len(attempt_times) - 4)
    )


def test_api_cannot_send_arbitrary_file_to_vault():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON)
        files = SimFiles(api.node.host.disk)
        files.make_dirs("/run/secrets")
        files.write_atomic("/run/secrets/jwt", "\ufeffa.b.c\r\n".encode())

        def reading(path):
            method = {"Type": "jwt", "MountPath": "ci", "Params": {"role": "ca", "path": path}}
            return {"Provider": "vault", "Config": APPROLE | {"AuthMethod": method}}

        for path in ("/consul/data/node-id", "/run/secrets/../../consul/data/node-id"):
            status, text = await api.said(CONFIGURE, reading(path))
            assert (status, f"may not read {path}" in text, vault.logins) == (500, True, [])
        await api.ok(CONFIGURE, reading("/run/secrets/jwt"))
        assert vault.logins == [("auth/ci/login", {"role": "ca", "jwt": "a.b.c"})]

    simulate(scenario)


def test_file_named_in_server_config_is_allowed():
    block = {"auth_method": [{"type": "approle", "params": [{"role_id_file_path": "/etc/role"}]}]}
    stored_method = initial_configuration("vault", block, None).config["AuthMethod"]
    assert stored_method == {"Type": "approle", "MountPath": "approle", "Params": {"role_id_file_path": "/etc/role"}}
    settings = CASettings(address="https://vault", auth_method=stored_method)
    assert vault_settings(settings, block, {}) == settings
    assert auth_method(stored_method).login({"/etc/role": "id\n"}.get) == ("auth/approle/login", {"role_id": "id"})


def test_vault_environment_only_fills_unset_options():
    environ = {"VAULT_ADDR": "https://v", "VAULT_CACERT": "/ca.pem", "VAULT_SKIP_VERIFY": "true", "VAULT_TOKEN": "t"}
    assert vault_settings(CASettings(), {}, environ) == CASettings(
        address="https://v", ca_file="/ca.pem", tls_skip_verify=True
    )
    explicit_settings = CASettings(address="https://own", ca_path="/own")
    assert vault_settings(explicit_settings, {}, environ) == explicit_settings
    with pytest.raises(ValueError, match="must provide a Vault Address"):
        vault_settings(CASettings(), {}, {})


def test_standby_redirect_is_followed():
    async def scenario(site):
        await start_vault(site, 8210)
        standby = await start_vault(site)
        standby.active = f"http://{USER_ADDRESS}:8210"
        api = await site.server(connect=ON_VAULT)
        assert len(await path_to(await active(api), api)) == 2

    simulate(scenario)


def test_redirect_never_sends_token_without_tls():
    with pytest.raises(BadRequest, match="from https to http"):
        follow_redirect(Request(url="https://vault/v1/a", keeps_tls=True), 307, "http://vault/v1/a")


def test_root_rotated_in_mount_is_adopted_and_cross_signed():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON_VAULT)
        old, mount = await active(api), vault.mounts["root"]
        mount.write("root/generate/internal", {"common_name": "next", **CA_FIELDS})
        mount.default = 1
        await asyncio.sleep(70)
        assert await active(api) == mount.issuers[1][1]
        assert (len(await path_to(old, api)), ca_error_lines(site)) == (3, [])

    simulate(scenario)


def test_externally_signed_root_has_chain_and_skips_cross_signing():
    async def scenario(site):
        vault = await start_vault(site)
        company = Mount(vault.now)
        top = company.write("root/generate/internal", {"common_name": "company", **CA_FIELDS})["certificate"]
        for name in ("root", "next"):
            mount = vault.mounts[name] = Mount(vault.now)
            csr = mount.write("intermediate/generate/internal", CA_FIELDS)["csr"]
            signed = company.write("root/sign-intermediate", {"csr": csr, "common_name": name, **CA_FIELDS})
            mount.write("intermediate/set-signed", signed)
            mount.above = [issuing.load_certificate(top)]
        api = await site.server(connect=ON_VAULT)
        (published_root,) = (await api.ok(ROOTS))["Roots"]
        assert published_root["RootCert"] == issuing.certificate_pem(vault.mounts["root"].issuers[0][1]) + top
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT | {"RootPKIPath": "next"}})
        assert len(await path_to(issuing.load_certificate(top), api)) == 3

    simulate(scenario)


def test_increased_ttl_is_applied_to_mount():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON_VAULT)
        await active(api)
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT | {"IntermediateCertTTL": "10000h"}})
        assert vault.mounts["dc1"].max_lease_ttl == "36000000s"

    simulate(scenario)


@pytest.mark.heavy
def test_vault_outage_and_recovery_are_each_logged_once():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON_VAULT)
        root = await active(api)
        vault.sealed = True
        await asyncio.sleep(300)
        vault.sealed = False
        await asyncio.sleep(70)
        (line,) = ca_error_lines(site)
        assert "Vault is sealed" in line
        assert sum("Connect CA has recovered" in line for line in site.log) == 1
        await path_to(root, api)

    simulate(scenario)


@pytest.mark.heavy
def test_sealed_vault_raises_finding_until_unsealed():
    async def scenario(site):
        vault, api = await start_vault(site), await site.server(connect=ON_VAULT)
        await active(api)
        for is_sealed in (True, False):
            vault.sealed = is_sealed
            await asyncio.sleep(90)
            findings = (await api.ok("GET /v1/status/diagnosis"))["Findings"] or ()
            summaries = [finding["Summary"] for finding in findings if finding["Kind"] == "connect-ca-failing"]
            assert ["Vault is sealed" in summary for summary in summaries] == [True] * is_sealed

    simulate(scenario)


def test_configured_cluster_id_sets_trust_domain():
    cluster_id = "11111111-2222-3333-4444-555555555555"

    async def scenario(site):
        api = await site.server(connect=ON | {"ca_config": {"cluster_id": cluster_id}})
        assert (await api.ok(ROOTS))["TrustDomain"] == f"{cluster_id}.consul"

    simulate(scenario)
    with pytest.raises(ValueError, match="not a valid UUID"):
        initial_configuration("consul", {"cluster_id": "one"}, None)


@pytest.mark.parametrize("allows_delete", [True, False])
def test_replaced_intermediate_is_deleted_or_reported(allows_delete):
    async def scenario(site):
        vault = await start_vault(site)
        vault.allows_delete = allows_delete
        api = await site.server(connect=ON_VAULT)
        root = await active(api)
        await api.ok(CONFIGURE, {"Provider": "vault", "Config": VAULT | {"RootPKIPath": "other"}})
        await path_to(root, api)
        assert vault.mounts["dc1"].deleted == (["issuer/0", "key/0"] if allows_delete else [])
        assert any("Cannot delete the previous intermediate" in line for line in site.log) != allows_delete

    simulate(scenario)

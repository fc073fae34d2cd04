"""What test_intermediates.py shares with other tests."""

from itertools import count, pairwise

from tests.sim.connect_ca_support import LEAF, ON, chain
from tests.support.acl_cluster import USER_ADDRESS
from tests.support.vault import TOKEN, Vault

DAY_S = 86400
NAMES = count()
VAULT = {"Address": f"http://{USER_ADDRESS}:8200", "Token": TOKEN, "RootPKIPath": "root", "IntermediatePKIPath": "dc1/"}
ON_VAULT = {**ON, "ca_provider": "vault", "ca_config": VAULT}


async def path_to(root, api):
    """The chain of a new leaf, which must lead to `root`."""
    certificates = chain(await api.ok(f"{LEAF}{next(NAMES)}"))
    for child, parent in pairwise([*certificates, root]):
        child.verify_directly_issued_by(parent)
    return certificates


async def start_vault(site, port=8200):
    def now():
        server = site.cluster.nodes.get("server")
        return site.env.clock.wall_ns() / 1e9 + (server.host.wall_offset_s if server else 0)

    vault = Vault(now)
    vault.period_s = 10_000 * DAY_S
    await site.env.net.listen(vault.protocol, USER_ADDRESS, port)
    return vault

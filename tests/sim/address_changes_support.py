"""What test_address_changes.py shares with other tests."""

IMAGE = {"rejoin_after_leave": True}
"""What the image is configured with."""


def server_names(run):
    return [node.name for node in run.cluster.servers]


async def wait_for_one_cluster(run, within_s=10, *, servers=None):
    """All of them follow one leader, which has them all in its configuration at their present addresses."""
    servers = [run.nodes[name] for name in servers or server_names(run)]

    def whole():
        leader = run.cluster.leader
        if leader is None or any(not node.running or node.raft.leader_id != leader.agent.node_id for node in servers):
            return False
        addresses = {server.id: server.address for server in leader.raft.configuration()[0].servers or ()}
        return all(addresses.get(node.agent.node_id) == f"{node.ip}:8300" for node in servers)

    await run.cluster.until("one cluster", whole, within_s)

"""Starts what tests, comparing programs and scripts need: agents, clusters, networks, virtual environments.

| module         | what                                                                                 |
|----------------|--------------------------------------------------------------------------------------|
| `processes`    | agents of any make as processes; those in this process are `pyconsul_agent.Agent`    |
| `addresses`    | loopback addresses that no other program of these uses                               |
| `programs`     | where a real Consul and other programs are, and what their absence means             |
| `environments` | virtual environments made of lock files                                              |
| `loops`        | a simulated world or an event loop that must be left clean                           |
| `memory_net`   | an event loop in virtual time, and connections in memory                             |
| `raft_cluster` | raft servers in the simulated world                                                  |

The first four need nothing but Python's own library: scripts use them before there is an environment.
"""

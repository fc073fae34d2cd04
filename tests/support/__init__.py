"""Helpers that set up agents, clusters and networks for tests and scripts.

| module         | provides                                                                       |
|----------------|--------------------------------------------------------------------------------|
| `processes`    | pyconsul or Consul processes; for in-process agents use `pyconsul_agent.Agent` |
| `addresses`    | loopback addresses that no other test process is using                         |
| `programs`     | the paths of Consul and other programs, and an error for missing ones          |
| `loops`        | a simulated world or an event loop that is checked for leaks                   |
| `memory_net`   | an event loop in virtual time, and in-memory connections                       |
| `raft_cluster` | Raft servers in the simulated world                                            |

Virtual environments, downloads and network namespaces are in `scripts/lib/host`.
"""

"""Installs releases, and sets the agent up under systemd: as a new service, or in the place of Consul.

`install` and `upgrade` are where the two commands begin. The *switch* is the move from Consul (`from_consul`,
`way_back`), and an *activation* changes the release that the service runs (`activation`). `releases` and `launcher`
manage the files in /opt/pyconsul. `service` creates our own unit, and `as_consul` provides one under Consul's name.
"""

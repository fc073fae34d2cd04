"""`install`: checks its flags and the machine, and then sets the service up, switches from Consul, or removes it."""

from __future__ import annotations

import os
from collections.abc import Sequence

from pyconsul_agent.cli import systemd
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.commands import agent, install
from pyconsul_agent.cli.commands.install import CONFIG_DIR, DATA_DIR
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.systemd import NAME

OWN_FLAGS = (
    Flag("dry-run", "bool", "Print what would be done, and change nothing."),
    Flag("force", "bool", "With -from-consul, go on although something would stop working, or cannot be checked."),
    Flag(
        "from-consul",
        "bool",
        "Replace the running consul.service, with its flags, configuration and data. If something would stop working, "
        "nothing is changed and the exit code is 2. With ACLs, CONSUL_HTTP_TOKEN_FILE must name a management token.",
    ),
    Flag(
        "remove",
        "bool",
        "Stop the agent and delete its unit. The data, the configuration and the system user are kept. After "
        "-from-consul, Consul gets its unit and its user back.",
    ),
    Flag("wait", "duration", "How long to wait for the agent and its cluster.", "2m"),
)


def run(context: Context, arguments: Sequence[str]) -> int:
    """Install the service, or remove it."""
    if arguments:  # do not echo the arguments, because they may include a join token
        raise Failure("Error: install takes only flags; pass a join token with -join-token")
    agent_flags = {
        name: value for name, value in context.given.items() if name not in (flag.name for flag in OWN_FLAGS)
    }
    if context.on("remove") and agent_flags:
        raise Failure("Error: -remove cannot be combined with agent flags")
    if context.on("from-consul") and (agent_flags or context.on("remove")):
        raise Failure(f"Error: -from-consul takes the flags of Consul's unit: put further settings into {CONFIG_DIR}")
    if context.on("force") and not context.on("from-consul"):
        raise Failure("Error: -force needs -from-consul")
    if context.on("from-consul") and os.geteuid() != 0:
        raise Failure("Error: -from-consul needs root, also with -dry-run: run it again with sudo")
    if not context.on("dry-run") and os.geteuid() != 0:
        raise Failure("Error: install needs root: run it again with sudo, or preview the changes with -dry-run")
    if not systemd.SYSTEMD_RUN_DIR.is_dir():
        if context.is_in_container:
            raise Failure(
                "Error: a container needs no `install`: pass the agent's flags as the container's command. To restore "
                'a backup with Compose, see "Restore" on the manual\'s page "Docker Compose"'
            )
        raise Failure(
            "Error: this machine does not use systemd: configure its init system to start `pyconsul agent` instead"
        )
    gives_back = context.on("remove") and systemd.CONSUL_DROP_IN.exists()
    if context.on("from-consul") or gives_back:
        from pyconsul_agent.cli.commands import install_from_consul

        return install_from_consul.give_back(context) if gives_back else install_from_consul.run(context)
    return install.uninstall(context) if context.on("remove") else install.run(context, agent_flags)


INSTALL = Command(
    "consul install [options] [agent options]",
    "Installs the agent as a systemd service, starts it, and waits until `troubleshoot` reports no problems. It "
    "accepts the flags of `agent`, such as -init, or -retry-join with -join-token. The service runs as the user "
    f"{NAME}, stores its data in {DATA_DIR}, and reads its configuration from {CONFIG_DIR}. It is safe "
    "to run again; if the "
    "flags changed, it restarts the agent. It requires root.",
    run,
    (*OWN_FLAGS, *(flag._replace(hidden=True) for flag in agent.FLAGS)),
)

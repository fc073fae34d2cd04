"""The machines that docs/guides/by-hand.md sets up."""

from conformance.stack.machines import Machine
from conformance.stack.recipes import Recipe


def machine_role(machine: Machine) -> str:
    """Return `server` or `client`, based on the machine's name."""
    return "server" if machine.name.startswith("s") else "client"


def set_up(page: Recipe, machine: Machine) -> Machine:
    """Configure and start the machine's agent, using the secrets created in the guide's first step."""
    machine.add_unit("pyconsul", "pyconsul", "agent", "-config-dir=/etc/pyconsul.d", "-data-dir=/var/lib/pyconsul")
    page.run("useradd", machine, {"$ROLE": machine_role(machine)})
    page.write("/etc/pyconsul.d/agent.hcl", machine)
    if machine_role(machine) == "server":
        page.write("/etc/pyconsul.d/server.hcl", machine)
    page.run("enable --now", machine)
    return machine

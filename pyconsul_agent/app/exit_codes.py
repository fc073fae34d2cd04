"""The agent's exit codes, other than 0 and 1."""

from __future__ import annotations

EXIT_RESTART = -1
"""A pseudo exit code that asks the agent's owner to stop it and create a new one."""
EXIT_REMOVED = 78
"""The exit code used when a machine was removed from its cluster or is a clone. systemd does not restart the agent."""
CLEAN_STOP_ENV_VAR = "PYCONSUL_CLEAN_STOP"
"""An environment variable that makes exit codes suitable for a service manager.

If it is set to 1, exit code 1 is reserved for failures that a restart may fix. Stopping on a signal then exits with 0,
and a cloned agent exits with 78.
"""
PLANNED_RESTARTS_ENV_VAR = "PYCONSUL_PLANNED_RESTARTS"
"""An environment variable for a unit that was written for Consul, and relies on its exit codes.

If it is set to 1, only the signal for a restart exits with 0, and the applications' sockets stay open meanwhile.
"""

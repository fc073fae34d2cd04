"""What only an agent with a process of its own needs: signals, console, heap, systemd."""

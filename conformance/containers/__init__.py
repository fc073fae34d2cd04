"""The image in a Docker engine: the ways to start it, the manual's commands, and faults under load."""

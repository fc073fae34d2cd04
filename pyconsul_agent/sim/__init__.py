"""Simulates a whole cluster in one process, with virtual time, a seeded network and disks that lose unsynced data.

Start reading at `world.World`. A simulation is deterministic: the same seed and code produce the same `World.digest()`.
This package may import any other, but only `simulate` imports it. It is not included in the Docker image, so that
command does not work there.
"""

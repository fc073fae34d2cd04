"""A whole cluster in one test process: virtual time, a seeded network, disks that lose what was not synced.

Start at `world.World`. Everything that happens follows from the seed; the same seed and the same code give the same
`World.digest()`. This package may import every other. Only `simulate` imports it; the Docker image leaves it
out, so that command does not work there.
"""

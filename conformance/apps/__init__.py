"""The example applications and recipes, under real servers and through faults."""

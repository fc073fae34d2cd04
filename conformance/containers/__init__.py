"""Tests of the image in Docker: its startup modes, the commands in the manual, and faults under load."""

"""Enrollment: how a machine exchanges a join token for its certificate and secrets.

`machine` is the side of every machine, and `server` is the side that admits them. `http` has the routes.
"""

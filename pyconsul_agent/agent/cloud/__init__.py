"""Cloud auto-join: finds the addresses to join in AWS, Azure, Google Cloud or Kubernetes, or by a command.

Begin with `discovery`.
"""

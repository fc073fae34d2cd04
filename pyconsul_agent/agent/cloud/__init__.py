"""Cloud auto-join: finds the addresses to join in AWS or Kubernetes. Begin with `discovery`."""

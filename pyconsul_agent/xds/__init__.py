"""What Envoy is given: its bootstrap, the resources of a sidecar, and the rules of incremental xDS. Pure."""

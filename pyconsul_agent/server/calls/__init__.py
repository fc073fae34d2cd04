"""Takes an RPC to its endpoint: limits, dispatch, forwarding."""

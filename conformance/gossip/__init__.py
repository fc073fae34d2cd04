"""Gossip tests in pools shared with real Consul and serf agents."""

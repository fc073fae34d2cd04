"""Recorded gossip, RPC and Raft bytes, and the checks that compare pyconsul with them."""

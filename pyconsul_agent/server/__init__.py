"""The cluster side of a server agent: raft, the state store, the RPC endpoints and the leader's duties.

Begin with `node`, which wires the parts, and `dispatch`, which routes each call to one of `endpoints`. `leader` has the
duties, `acl` access control, `ca` Connect's CA, and `history` the journal of changes.
"""

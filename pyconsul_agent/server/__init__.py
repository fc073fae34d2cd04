"""The cluster side of a server agent: raft, the state store, the RPC endpoints and the leader's duties.

Start with `node`, which wires the components together, and `dispatch`, which routes each call to one of `endpoints`.
`leader` contains the leader's background tasks, `acl` implements access control, `ca` is the Connect CA, and `history`
is the change journal.
"""

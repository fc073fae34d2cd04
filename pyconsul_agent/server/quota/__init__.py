"""The storage quota: the leader refuses growth before a quorum of servers runs out of disk or memory."""

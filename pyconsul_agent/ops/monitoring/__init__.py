"""Monitoring: `findings` about agents, `problems` in the catalog, and `notifications` about both."""

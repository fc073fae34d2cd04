"""The work of every agent, server or client: local services and checks, anti-entropy, the cache, joins, watches.

Begin with `registry`, which keeps services and checks in `local`, from where `antientropy` syncs them to the catalog.
The cluster is reached through `delegate`. `app.compose` connects the parts.
"""

"""The HTTP API and the web interface: one module for each family of routes, such as `kv` and `catalog`.

Begin with `handlers` and a small family such as `session`. `params` and `reads` have what the families share, `server`
speaks HTTP, and `app.routes` lists all families.
"""

"""The HTTP/1 server that carries the API's routes.

A request goes from `transport` through `connection` and `reader` to `pipeline`, which runs its handler. Start there.
Handlers see only `message` and `routes`. `shortcuts` and `request_cache` bypass them.
"""

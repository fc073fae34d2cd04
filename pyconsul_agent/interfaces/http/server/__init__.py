"""The HTTP/1 server under the API's routes.

A request goes from `transport` through `connection` and `reader` to `pipeline`, which runs its handler; begin there.
`message` and `routes` are what handlers see. `shortcuts` and `request_cache` are fast paths.
"""

"""Pure code that builds Envoy's bootstrap and the resources of sidecars and gateways, and implements delta xDS.

Start with `snapshot`, the model of a proxy. `resources` builds Envoy resources from it, and `delta` decides when to
send them. `interfaces.xds` serves the streams.
"""

"""Envoy's configuration: its bootstrap, the resources of sidecars and gateways, and incremental xDS. Pure.

Begin with `snapshot`, the model of a proxy, from which `resources` builds what `delta` sends. `interfaces.xds` serves
the streams.
"""

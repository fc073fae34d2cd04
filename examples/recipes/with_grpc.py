"""gRPC by service name: `orders = ServiceChannel(consul, "orders")`, then `OrdersStub(orders.get())` for each call."""

import threading

import grpc

from pyconsul_agent import Address, sync


class ServiceChannel:
    """A channel to one passing instance, which is replaced when that instance stops passing."""

    def __init__(self, consul: sync.Consul, service: str, tag: str = "") -> None:
        self._consul, self._service, self._tag = consul, service, tag
        self._lock = threading.Lock()
        self._address: Address | None = None
        self._channel: grpc.Channel | None = None

    def get(self) -> grpc.Channel:
        """Return the current channel. A replaced channel stays open so that its calls can finish."""
        with self._lock:
            address = self._consul.pick(self._service, tag=self._tag, prefer=self._address)
            if self._channel is None or address != self._address:
                self._address, self._channel = address, grpc.insecure_channel(str(address))
            return self._channel

    def avoid(self) -> None:
        """Switch to another instance without waiting for the health check. Call this after an UNAVAILABLE status."""
        self._consul.pick(self._service, tag=self._tag, avoid=self._address)

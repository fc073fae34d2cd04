"""The readiness of a healthy server."""


class Ready:
    """Implements `server.protocols.Readiness`."""

    def is_stray(self):
        return False

    def is_readable(self):
        return True

    def is_caught_up(self):
        return True

    def is_transferring(self):
        return False

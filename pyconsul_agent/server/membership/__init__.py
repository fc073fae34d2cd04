"""Which servers exist, and how this one joins and leaves them."""

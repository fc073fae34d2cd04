"""The containers that keep caches, large reads and connections within their bounds."""

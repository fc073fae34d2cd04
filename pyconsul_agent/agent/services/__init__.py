"""This agent's own services: registration, persistence, and the sync with the catalog."""

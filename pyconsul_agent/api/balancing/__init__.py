"""Calls services by name, through aiohttp, httpx and requests."""

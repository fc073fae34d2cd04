"""HTTP to a Consul: `aio` on aiohttp, `blocking` on http.client, and their shared rules in `lanes` and `delivery`."""

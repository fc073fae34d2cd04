"""HTTP transports: `aio` uses aiohttp, `blocking` uses http.client, and both share `lanes` and `delivery`."""

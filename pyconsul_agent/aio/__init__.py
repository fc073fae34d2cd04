"""Tools for asyncio: owned tasks, timeouts, notifications, and the record of unexpected errors."""

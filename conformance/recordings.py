"""Where the recordings of a real Consul are stored, and which release they come from."""

from pathlib import Path

GOLDEN = Path(__file__).parent / "golden"
RECORDED_VERSION = "1.16.4"
"""The release that `scripts/record` needs. Agents report this number while a recording is replayed."""

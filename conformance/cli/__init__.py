"""CLI tests that replay recorded runs, and run Consul's CLI against pyconsul agents."""

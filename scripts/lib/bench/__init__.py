"""The benchmarks and their shared code. Each benchmark has a `main(arguments)` that returns an exit code."""

"""DNS tests: recorded cases, malformed input and real resolvers."""

"""The torture test: servers in network namespaces, clients that record their results, faults and checkers."""

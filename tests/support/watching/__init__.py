"""Tests I13 in the simulator: `run` checks watchers on every blocking route (`paths`) under random `writes`."""

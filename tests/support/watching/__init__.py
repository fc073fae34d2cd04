"""I13 in the simulator: watchers of every blocking route (`paths`) under random writes (`writes`), judged in `run`."""

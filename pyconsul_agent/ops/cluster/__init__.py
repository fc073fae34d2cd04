"""The lifecycle of a cluster: `enrollment`, `backup` and `recovery`. These three import each other."""

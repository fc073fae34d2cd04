"""The modules behind the scripts: `scripts/NAME` is the command, and `scripts/lib/NAME` has its parts."""

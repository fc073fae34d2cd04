"""What released versions offered and stored, in one directory per version. README.md lists their commits."""

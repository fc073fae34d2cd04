"""Calls to AWS, which botocore makes in child processes."""

"""Serves AWS's API protocols on one port. Uses botocore's service models to parse, validate and answer requests."""

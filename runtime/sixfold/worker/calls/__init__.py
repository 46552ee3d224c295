"""One call of a handler: where it runs, its hooks, and the limits on concurrency and rate."""

"""Released functions: versions, releases with a canary, and the host that runs and scales their workers."""

"""Takes a run of records through decoding and the handler's calls, up to the results to commit."""

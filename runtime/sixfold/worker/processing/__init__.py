"""Takes a run of records through decoding and the handler's calls, up to the results to commit.

`processor.py` has what all processors do after a call: store its results, retry, or store a dead letter.
`record_processor.py` is the ordinary loop, `thread_processor.py` adapts it to a plain `def` handler, and
`read_ahead.py` prepares its records. `repeatable_processor.py` is for `Batch(repeatable=True)`, and `key_limits.py` for
`per_key=`.
"""

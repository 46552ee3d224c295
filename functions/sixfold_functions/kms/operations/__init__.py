"""Operations of the AWS KMS API. Each is a function from a call to its outcome, without I/O.

`lifecycle.py` rotates and deletes keys, and `keys.py` creates and changes them. `replicas.py` has the operations for
multi-Region keys, and `replica_sync.py` passes later changes on. `table.py` lists all operations.
"""

"""The root key, from which the keys of IAM and KMS are derived, and the seals that protect it.

`root_key.py` reads and writes the key file, and `vault.py` holds a process's unsealed keys. `sync.py` copies the keys
to other zones over HTTP, and `replication.py` defines and encrypts its messages.
"""

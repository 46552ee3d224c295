"""MySQL databases: unmodified MariaDB servers that store their commits durably in a volume.

`election.py` decides which server becomes the primary, and `member.py` is a server's part in that. `server/` takes a
server through its states, and `engine/` runs its MariaDB. `instances.py` lists the processes to start. `accounts.py`
manages users, and `saved_accounts.py` keeps a restore from undoing their changes.
"""

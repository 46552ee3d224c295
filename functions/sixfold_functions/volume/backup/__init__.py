"""Continuous, incremental backups of a volume in a directory or an object store.

- `archive` is the backup of one volume, and `object_format` the format of its objects.
- `stores` opens the store of all volumes. In a system's backup, it encrypts the objects with `object_cipher`.
- `uploader` keeps a backup up to date and runs the retention. `verify` checks a backup.
- `restore` creates a volume from a backup, and reads the records that a clone shares with it.
- `chain`, `restore_plan` and `timeline` make the decisions, without I/O.
- `snapshots` stores the state of a volume's owner. `retention` deletes the log before the oldest snapshot.
- `keys` has the copy of an encrypted volume's wrapped data keys.
- `system` backs up and restores all volumes, and `relocation` moves their backups.
"""

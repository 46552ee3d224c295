"""Stores of files, and the archives that go into them.

`content_store.py` keeps artifacts, revisions and LFS objects in the data directory, by digest. `object_store.py` is the
client for S3 and the other places to which backups go. `archive.py` packs and unpacks tar and ZIP files.
"""

"""Volumes: a log of records on six storage nodes, with a write quorum of four.

On the command line, in messages and in the fields of events, a storage node is called a node.

`protocol/` makes the decisions. Modules of the same name in `writer/`, `storage/` and `replica/` do the I/O for them.
"""

"""Volumes: a log of records on six storage nodes, with a write quorum of four.

On the command line, in messages and in the fields of events, a storage node is called a node.
"""

"""Replication: from the primary's binlog into the volume, and from the volume to replicas.

`recorder.py` writes the primary's binlog to the volume, in the format of `log.py`. `binlog_server.py` sends it to
replicas. `binlog.py` parses events, `tables.py` row events, `columns.py` their values, and `statements.py` SQL text.
"""

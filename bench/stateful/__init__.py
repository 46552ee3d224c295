"""Functions that emit, keep tables and close windows, beside Quix Streams and a bare aiokafka loop."""

"""Runs example 12 between real PostgreSQL, Debezium and a JDBC sink, and compares its result with SQL."""

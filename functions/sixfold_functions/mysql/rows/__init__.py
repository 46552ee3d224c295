"""Publishes the row changes of MySQL tables as events, in Debezium's format."""

"""Reads the tables of a function from outside its consumer group, for queries and exports."""

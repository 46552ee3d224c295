"""Searches topics and tables, and traces events across topics. The command line and the dashboard share this code."""

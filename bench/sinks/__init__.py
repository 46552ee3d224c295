"""`make bench NAME=sinks`: whether batches reach Parquet files and PostgreSQL exactly once, and what that costs."""

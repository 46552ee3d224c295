"""The workloads in other frameworks."""

"""Telemetry of a process: logs, metrics, tracing.

`logs.py` formats the log, and writes and rotates its files. `log_limit.py` leaves out repeated warnings. `metrics.py` has
Sixfold's own metrics, and `handler_metrics.py` those of users' handlers.
"""

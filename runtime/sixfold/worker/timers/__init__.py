"""Fires the timers and schedules of a worker's partitions when they are due."""

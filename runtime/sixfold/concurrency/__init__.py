"""Tasks, locks, waits and delays. These modules know nothing of events."""

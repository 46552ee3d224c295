"""The tamper-evident audit log: entries and signed checkpoints."""

"""Export of a cluster for a backup, and import into another one. `sixfold.bus.export_format` has the format."""

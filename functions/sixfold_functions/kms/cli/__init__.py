"""The commands `sixfold kms` and `sixfold iam policies`, and the dashboard's panel for keys."""

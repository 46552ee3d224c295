"""The commands `sixfold kms` and `sixfold iam policies`."""

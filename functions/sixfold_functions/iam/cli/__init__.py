"""The commands `sixfold iam roles`, `sixfold iam users` and `sixfold iam issuers`."""

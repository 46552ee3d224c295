"""Parses, validates and evaluates AWS policy documents. Used by IAM and KMS. Does no I/O."""

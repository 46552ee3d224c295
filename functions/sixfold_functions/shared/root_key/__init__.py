"""The root key, from which the keys of IAM and KMS are derived, and the seals that protect it."""

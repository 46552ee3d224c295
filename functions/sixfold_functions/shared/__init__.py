"""What several capabilities use: AWS's protocols, policies, catalogs, the root key and the sandbox."""

"""What several capabilities use: AWS's protocols, policies, catalogs, archives, object stores, the root key and the sandbox."""

"""What several capabilities use: AWS's protocols, policies, catalogs, archives, object stores, zones, the root key and the sandbox."""

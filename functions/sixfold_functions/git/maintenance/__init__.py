"""Background work on repositories: repacks them, and prunes what nothing needs."""

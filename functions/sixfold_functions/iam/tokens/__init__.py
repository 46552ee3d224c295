"""Issues and verifies tokens: those of sessions, and those of OIDC providers."""

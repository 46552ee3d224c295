"""TLS of the gateway: its settings, its certificates, and what its clients trust. See docs/operations/tls.md."""

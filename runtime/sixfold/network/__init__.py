"""How programs reach the gateway and other zones: addresses, credentials, signatures and TLS."""

"""Credentials for the gateway, and signatures of requests."""

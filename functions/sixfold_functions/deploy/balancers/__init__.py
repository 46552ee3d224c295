"""Configures and controls HAProxy, and decides the state of each of its servers."""

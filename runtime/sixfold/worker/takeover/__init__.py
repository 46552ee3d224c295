"""Checks what earlier owners and earlier code have stored, before a worker continues in a partition."""

"""Checks network addresses where they are parsed. Sockets and HTTP clients raise no OSError for some invalid ones."""

from __future__ import annotations

import ipaddress
import urllib.parse


def is_host(text: str) -> bool:
    """Whether `text` has the form of a host name or an IP address."""
    try:
        text.encode("idna")  # as `socket.getaddrinfo` does; it rejects empty and long labels
    except UnicodeError:
        return False
    return bool(text) and text.isprintable() and " " not in text


def has_valid_address(url: str) -> bool:
    """Whether `url` has a valid host, and a valid port or none."""
    try:
        parts = urllib.parse.urlsplit(url)
        return is_host(parts.hostname or "") and parts.port != 0
    except ValueError:
        return False


def is_address(text: str) -> bool:
    """Whether `text` is `HOST`, `HOST:PORT` or `[IPV6]:PORT`."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return has_valid_address(f"//{text}") and not text.endswith(":") and set(text).isdisjoint("/?#@")
    return True

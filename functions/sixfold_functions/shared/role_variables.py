"""The environment variables that say where a client finds the gateway, and with which role it requests data keys."""

from __future__ import annotations

ROLE = "SIXFOLD_ROLE"
"""Role that requests the data keys of encrypted fields, volumes and databases. Without it the operator does, with the
credential in the data directory."""
TOKEN_FILE = "SIXFOLD_TOKEN_FILE"  # noqa: S105 (the name of a variable)
"""File that holds the web identity token for that role. It is read each time, so it can be replaced."""
GATEWAY_URL = "SIXFOLD_GATEWAY_URL"
"""URL of the gateway that issues the sessions for data keys, and that `sixfold pr` and the commands about protections
and statuses call. Without it the gateway of the data directory, or of the working copy."""

"""The request with which the function `kms.maintenance` starts the rotations and deletions that are due."""

from __future__ import annotations

from sixfold_events.types.kms import (
    KeyRequested,
)
from sixfold_functions.kms import signed_requests
from sixfold_functions.kms.engine import KeyEngine


def build_request(request_id: str, engine: KeyEngine) -> KeyRequested:
    """Creates the request for the scheduled maintenance of keys, signed as the operator. Raises AwsError."""
    request = KeyRequested(
        request_id=request_id,
        partition_key=signed_requests.ADMIN_PARTITION_KEY,
        operation=signed_requests.MAINTENANCE,
        access_key_id="",
        session_token="",
        signed_at_ms=0,
        signature=b"",
    )
    return engine.sign_request(request, engine.create_operator_session("kms.maintenance"))

"""Converts between CBOR bodies and Python values. The library cbor2 is imported at the first call.

Source: Smithy's RPC v2 CBOR protocol.
"""

from __future__ import annotations

import collections
import datetime
import io
from collections.abc import Mapping
from typing import Any, NoReturn

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.shared.aws.parser import DEPTH_MAX

_EPOCH_TIME_TAG = 1


def decode(body: bytes) -> Any:
    """Decodes a request body to the types of JSON, and bytes. A time becomes Unix seconds.

    Raises AwsError (SerializationException), also for any tag but that of times. AWS's models need no other, and some
    refer to earlier values, so the size of the body would not limit the result.
    """
    import cbor2

    if not body:
        return {}
    tag_decoders: dict[int, Any] = collections.defaultdict(lambda: _reject_tag)
    tag_decoders[_EPOCH_TIME_TAG] = lambda seconds, _: seconds
    stream = io.BytesIO(body)
    try:
        value = cbor2.load(
            stream,
            semantic_decoders=tag_decoders,
            object_hook=lambda members, _: {key: item for key, item in members.items() if item is not cbor2.undefined},
            max_depth=DEPTH_MAX,
            allow_duplicate_keys=False,
            strict_hashable_types=True,
        )
    except cbor2.CBORError as error:
        raise AwsError("SerializationException", f"expected a CBOR body: {str(error)[:200]}") from None
    if stream.read(1):
        raise AwsError("SerializationException", "expected one CBOR value as the body, found more")
    return value


def _reject_tag(*_: object) -> NoReturn:
    raise AwsError("SerializationException", "expected no CBOR tag but that of times")


def encode(members: Mapping[str, Any]) -> bytes:
    """Encodes a response body. Omits members that are None."""
    import cbor2

    return cbor2.dumps(_omit_none(members), datetime_as_timestamp=True, timezone=datetime.UTC)


def _omit_none(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _omit_none(member) for name, member in value.items() if member is not None}
    return [_omit_none(element) for element in value] if isinstance(value, list | tuple) else value

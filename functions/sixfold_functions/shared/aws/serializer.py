"""Encodes results and errors as response bodies of the JSON and the query protocol.

A result is a dictionary with the members in botocore's documentation: bytes, aware datetimes, numbers, text. Sources:
Smithy's awsJson1_1 and awsQuery protocols.
"""

from __future__ import annotations

import base64
import datetime
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from xml.sax.saxutils import escape

import msgspec

from sixfold.gateway.aws.errors import AwsError

if TYPE_CHECKING:
    from botocore.model import OperationModel, ServiceModel, Shape, StructureShape

_NO_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def serialize_json(shape: StructureShape | None, result: Mapping[str, Any]) -> bytes:
    """Encodes a JSON response. Members that are None are omitted."""
    if shape is None:
        return b"{}"
    return msgspec.json.encode(_to_json_structure(shape, result))


def _to_json_structure(shape: StructureShape, value: Mapping[str, Any]) -> dict[str, Any]:
    members = shape.members
    return {
        name: _to_json_value(members[name], member_value)
        for name, member_value in value.items()
        if member_value is not None
    }


def _to_json_value(shape: Shape, value: Any) -> Any:
    if shape.type_name == "structure":
        return _to_json_structure(shape, value)
    if shape.type_name == "list":
        return [_to_json_value(shape.member, element) for element in value]
    if shape.type_name == "map":
        return {key: _to_json_value(shape.value, member_value) for key, member_value in value.items()}
    if shape.type_name == "blob":
        return base64.b64encode(value).decode("ascii")
    if shape.type_name == "timestamp":
        return value.timestamp()
    return value


def serialize_json_error(error: AwsError, model: ServiceModel | None) -> bytes:
    """Encodes an error body of AWS's JSON protocol: `__type`, the message, and the error's additional members."""
    shape = None if model is None else model.shape_for_error_code(error.code)
    details = {} if shape is None else _to_json_structure(shape, error.members)
    return msgspec.json.encode(describe_error(error, shape) | details)


def describe_error(error: AwsError, shape: StructureShape | None) -> dict[str, Any]:
    """Returns the members `__type` and message of an error in the JSON or the CBOR protocol."""
    members: dict[str, Any] = {"__type": error.code if shape is None else shape.name}
    message_key = "Message" if shape is not None and "Message" in shape.members else "message"
    if error.message or shape is None:
        members[message_key] = error.message
    return members


def serialize_rest_error(error: AwsError, model: ServiceModel, status: int) -> bytes:
    """Encodes an error body of AWS's REST-JSON protocol. The error code is not in it, but in a header.

    The body has the message and `Type`, which is "User" for a status below 500, else "Service".
    """
    shape = model.shape_for_error_code(error.code)
    names = ("Type", "message") if shape is None else tuple(shape.members)
    members = {"Type": "User" if status < 500 else "Service", "message": error.message, "Message": error.message}
    members |= error.members
    return msgspec.json.encode({name: members[name] for name in names if name in members})


def serialize_query(operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
    """Encodes an operation's result as an XML response of AWS's query protocol."""
    name = operation.name
    shape = operation.output_shape
    inner = ""
    if shape is not None:
        wrapper = str(shape.serialization.get("resultWrapper", f"{name}Result"))
        inner = f"<{wrapper}>{_encode_xml_structure(shape, result)}</{wrapper}>"
    namespace = operation.service_model.metadata["xmlNamespace"]
    return (
        f'<{name}Response xmlns="{namespace}">{inner}'
        f"<ResponseMetadata><RequestId>{escape(request_id)}</RequestId></ResponseMetadata></{name}Response>"
    ).encode()


def serialize_query_error(error: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
    """Encodes an error of the query protocol."""
    shape = None if model is None else model.shape_for_error_code(error.code)
    members_xml = "" if shape is None else _encode_xml_structure(shape, error.members)
    namespace = "" if model is None else f' xmlns="{model.metadata["xmlNamespace"]}"'
    return (
        f"<ErrorResponse{namespace}><Error><Type>{'Receiver' if status >= 500 else 'Sender'}</Type>"
        f"<Code>{escape(error.code)}</Code><Message>{escape(_sanitize_xml(error.message))}</Message>{members_xml}</Error>"
        f"<RequestId>{escape(request_id)}</RequestId></ErrorResponse>"
    ).encode()


def _encode_xml_structure(shape: StructureShape, value: Mapping[str, Any]) -> str:
    return "".join(
        _encode_xml_element(shape.members[name], name, member_value)
        for name, member_value in value.items()
        if member_value is not None
    )


def _encode_xml_element(shape: Shape, default_name: str, value: Any) -> str:
    name = shape.serialization.get("name", default_name)
    return f"<{name}>{_encode_xml_value(shape, value)}</{name}>"


def _encode_xml_value(shape: Shape, value: Any) -> str:
    if shape.type_name == "structure":
        return _encode_xml_structure(shape, value)
    if shape.type_name == "list":
        return "".join(_encode_xml_element(shape.member, "member", element) for element in value)
    if shape.type_name == "map":
        entries = (
            _encode_xml_element(shape.key, "key", key) + _encode_xml_element(shape.value, "value", member_value)
            for key, member_value in value.items()
        )
        return "".join(f"<entry>{entry}</entry>" for entry in entries)
    if shape.type_name == "blob":
        return base64.b64encode(value).decode("ascii")
    if shape.type_name == "timestamp":
        return _format_timestamp(value)
    if shape.type_name == "boolean":
        return "true" if value else "false"
    return escape(_sanitize_xml(str(value)))


def _format_timestamp(value: datetime.datetime) -> str:
    return f"{value.astimezone(datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _sanitize_xml(text: str) -> str:
    """Replaces characters that XML 1.0 does not allow (section 2.2)."""
    return _NO_XML.sub(" ", text)

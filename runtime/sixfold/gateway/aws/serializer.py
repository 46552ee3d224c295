"""Encodes results and errors as response bodies of the JSON and the query protocol.

A result is a dictionary with the members in botocore's documentation: bytes, aware datetimes, numbers, text. Sources:
Smithy's awsJson1_1 and awsQuery protocols.
"""

from __future__ import annotations

import base64
import datetime
import functools
import re
from collections.abc import Iterator, Mapping
from typing import Any
from xml.sax.saxutils import escape

import msgspec
from botocore.model import ListShape, MapShape, OperationModel, ServiceModel, Shape, StructureShape

from sixfold.gateway.aws.service import AwsError

_NO_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def json(shape: StructureShape | None, result: Mapping[str, Any]) -> bytes:
    """Encodes a JSON response. Members that are None are omitted."""
    if shape is None:
        return b"{}"
    # msgspec encodes bytes as base64, which the protocol requires.
    plain = result.keys() <= _plain(shape) and None not in result.values()
    return msgspec.json.encode(result if plain else _json_structure(shape, result))


@functools.cache
def _plain(shape: StructureShape) -> frozenset[str]:
    """Returns the names of the members of `shape` whose values msgspec can encode as JSON without conversion."""
    kinds = ("string", "blob", "boolean", "integer", "long")
    return frozenset(name for name, member in shape.members.items() if member.type_name in kinds)


def _json_structure(shape: StructureShape, value: Mapping[str, Any]) -> dict[str, Any]:
    members = shape.members
    return {name: _json_value(members[name], each) for name, each in value.items() if each is not None}


def _json_value(shape: Shape, value: Any) -> Any:
    if isinstance(shape, StructureShape):
        return _json_structure(shape, value)
    if isinstance(shape, ListShape):
        return [_json_value(shape.member, each) for each in value]
    if isinstance(shape, MapShape):
        return {key: _json_value(shape.value, each) for key, each in value.items()}
    if shape.type_name == "blob":
        return base64.b64encode(value).decode("ascii")
    if shape.type_name == "timestamp":
        return value.timestamp()
    return value


def json_fault(fault: AwsError, model: ServiceModel | None) -> bytes:
    """Encodes an error body of AWS's JSON protocol: `__type`, the message, and the error's additional members."""
    shape = None if model is None else model.shape_for_error_code(fault.code)
    members: dict[str, Any] = {"__type": fault.code if shape is None else shape.name}
    told = "Message" if shape is not None and "Message" in shape.members else "message"
    if fault.message or shape is None:
        members[told] = fault.message
    if shape is not None:
        members.update(_json_structure(shape, fault.members))
    return msgspec.json.encode(members)


def rest_fault(fault: AwsError, model: ServiceModel, status: int) -> bytes:
    """Encodes an error body of AWS's REST-JSON protocol. The error code is not in it, but in a header.

    The body has the message and `Type`, which is "User" for a status below 500, else "Service".
    """
    shape = model.shape_for_error_code(fault.code)
    names = ("Type", "message") if shape is None else tuple(shape.members)
    told = {"Type": "User" if status < 500 else "Service", "message": fault.message, "Message": fault.message}
    return msgspec.json.encode({name: told[name] for name in names if name in told})


def query(operation: OperationModel, result: Mapping[str, Any], request_id: str) -> bytes:
    """Encodes an operation's result as an XML response of AWS's query protocol."""
    name, shape = operation.name, operation.output_shape
    inner = ""
    if shape is not None:
        wrapper = str(shape.serialization.get("resultWrapper", f"{name}Result"))
        inner = f"<{wrapper}>{_xml_structure(shape, result)}</{wrapper}>"
    space = operation.service_model.metadata["xmlNamespace"]
    return (
        f'<{name}Response xmlns="{space}">{inner}'
        f"<ResponseMetadata><RequestId>{escape(request_id)}</RequestId></ResponseMetadata></{name}Response>"
    ).encode()


def query_fault(fault: AwsError, model: ServiceModel | None, status: int, request_id: str) -> bytes:
    """Encodes an error of the query protocol."""
    shape = None if model is None else model.shape_for_error_code(fault.code)
    told = "" if shape is None else _xml_structure(shape, fault.members)
    space = "" if model is None else f' xmlns="{model.metadata["xmlNamespace"]}"'
    return (
        f"<ErrorResponse{space}><Error><Type>{'Receiver' if status >= 500 else 'Sender'}</Type>"
        f"<Code>{escape(fault.code)}</Code><Message>{escape(_printable(fault.message))}</Message>{told}</Error>"
        f"<RequestId>{escape(request_id)}</RequestId></ErrorResponse>"
    ).encode()


def _xml_structure(shape: StructureShape, value: Mapping[str, Any]) -> str:
    members = shape.members
    return "".join(
        part
        for name, each in value.items()
        if each is not None
        for part in _xml_member(members[name], str(members[name].serialization.get("name", name)), each)
    )


def _xml_member(shape: Shape, name: str, value: Any) -> Iterator[str]:
    """Encodes one field of an AWS structure as XML. A flattened list becomes one element for each entry."""
    if isinstance(shape, ListShape) and shape.serialization.get("flattened"):
        told = str(shape.member.serialization.get("name", name))
        for each in value:
            yield f"<{told}>{_xml_value(shape.member, each)}</{told}>"
    elif isinstance(shape, MapShape) and shape.serialization.get("flattened"):
        for entry in _xml_entries(shape, value):
            yield f"<{name}>{entry}</{name}>"
    else:
        yield f"<{name}>{_xml_value(shape, value)}</{name}>"


def _xml_entries(shape: MapShape, value: Mapping[str, Any]) -> Iterator[str]:
    key_name, value_name = (
        str(each.serialization.get("name", name)) for each, name in ((shape.key, "key"), (shape.value, "value"))
    )
    for key, each in value.items():
        yield (
            f"<{key_name}>{_xml_value(shape.key, key)}</{key_name}>"
            f"<{value_name}>{_xml_value(shape.value, each)}</{value_name}>"
        )


def _xml_value(shape: Shape, value: Any) -> str:
    if isinstance(shape, StructureShape):
        return _xml_structure(shape, value)
    if isinstance(shape, ListShape):
        name = str(shape.member.serialization.get("name", "member"))
        return "".join(f"<{name}>{_xml_value(shape.member, each)}</{name}>" for each in value)
    if isinstance(shape, MapShape):
        return "".join(f"<entry>{entry}</entry>" for entry in _xml_entries(shape, value))
    if shape.type_name == "blob":
        return base64.b64encode(value).decode("ascii")
    if shape.type_name == "timestamp":
        return _moment(value)
    if shape.type_name == "boolean":
        return "true" if value else "false"
    return escape(_printable(str(value)))


def _moment(value: datetime.datetime) -> str:
    return f"{value.astimezone(datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def _printable(text: str) -> str:
    """Replaces characters that XML 1.0 does not allow (section 2.2)."""
    return _NO_XML.sub(" ", text)

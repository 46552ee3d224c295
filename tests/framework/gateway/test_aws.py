"""The AWS protocols of the gateway, compared with botocore."""

from __future__ import annotations

import datetime
import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import cbor2
import pytest
import regex
from botocore.model import (
    DenormalizedStructureBuilder,
    ListShape,
    MapShape,
    OperationModel,
    ServiceModel,
    Shape,
    StructureShape,
)
from botocore.parsers import create_parser
from botocore.serialize import create_serializer

from sixfold import errors
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.shared.aws import cbor, endpoint, models, parser, validation

KMS, STS, IAM = SERVICES = [models.load_model(name) for name in ("kms", "sts", "iam")]
CBOR_SERVICES = [models.load_model(name) for name in ("cloudwatch", "codedeploy", "codepipeline")]

TAGS = [{"TagKey": "a", "TagValue": ""}, {"TagKey": "", "TagValue": "b" * 257}]
ASSUMED = {"RoleArn": "arn:aws:iam::000000000000:role/x", "RoleSessionName": "with space", "DurationSeconds": 899}
CASES: list[tuple[str, str, Mapping[str, Any], list[tuple[str, str]]]] = [
    # service, operation and parameters; what is wrong with which value, and what it must be instead
    ("kms", "GenerateRandom", {"NumberOfBytes": 1024}, []),
    ("kms", "GenerateRandom", {"NumberOfBytes": 1025}, [("'1025' at 'numberOfBytes'", "have value less than or equal to 1024")]),
    ("kms", "Encrypt", {"KeyId": "x", "Plaintext": b"s" * 6000}, [("at 'plaintext'", "have length less than or equal to 4096")]),
    ("kms", "DescribeKey", {}, [("null at 'keyId'", "not be null")]),
    ("kms", "CreateAlias", {"AliasName": "alias/my-alias!", "TargetKeyId": "x"}, [
        ("'alias/my-alias!' at 'aliasName'", "satisfy regular expression pattern: ^[a-zA-Z0-9:/_-]+$"),
    ]),
    ("kms", "GenerateDataKey", {"KeyId": "", "KeySpec": "AES_512"}, [
        ("'' at 'keyId'", "have length greater than or equal to 1"),
        ("'AES_512' at 'keySpec'", "satisfy enum value set: [AES_256, AES_128]"),
    ]),
    ("kms", "TagResource", {"KeyId": "x", "Tags": TAGS}, [
        ("'' at 'tags.2.member.tagKey'", "have length greater than or equal to 1"),
        (f"'{'b' * 257}' at 'tags.2.member.tagValue'", "have length less than or equal to 256"),
    ]),
    ("sts", "AssumeRole", ASSUMED, [
        ("'with space' at 'roleSessionName'", r"satisfy regular expression pattern: [\w+=,.@-]*"),
        ("'899' at 'durationSeconds'", "have value greater than or equal to 900"),
    ]),
    ("iam", "TagRole", {"RoleName": "x", "Tags": [{"Key": "größe", "Value": "κ"}]}, []),
]  # fmt: skip


def get_validation_message(shape: StructureShape | None, parameters: Mapping[str, Any]) -> str:
    with pytest.raises(AwsError) as caught:
        validation.check(shape, parameters)
    assert caught.value.code == "ValidationException"
    return caught.value.message


@pytest.mark.parametrize(("service", "operation", "parameters", "expected"), CASES)
def test_a_violated_constraint_has_the_message_of_aws(
    service: str, operation: str, parameters: Mapping[str, Any], expected: list[tuple[str, str]]
) -> None:
    shape = models.load_model(service).operation_model(operation).input_shape
    if expected:
        noun = "error" if len(expected) == 1 else "errors"
        messages = [f"Value {value} failed to satisfy constraint: Member must {must}" for value, must in expected]
        assert (
            get_validation_message(shape, parameters)
            == f"{len(expected)} validation {noun} detected: {'; '.join(messages)}"
        )
    else:
        validation.check(shape, parameters)


def test_a_response_lists_at_most_ten_violations() -> None:
    message = get_validation_message(
        shape("TagResource"), {"KeyId": "x", "Tags": [{"TagKey": "", "TagValue": ""}] * 1000}
    )
    assert message.startswith("10 validation errors detected: ")
    assert len(message) < 2000


def test_each_pattern_of_the_models_compiles() -> None:
    shapes = [model.shape_for(name) for model in SERVICES for name in model.shape_names]
    patterns = [shape.metadata["pattern"] for shape in shapes if "pattern" in shape.metadata]
    assert len([regex.compile(pattern) for pattern in patterns]) > 20


def test_a_pattern_that_takes_too_long_does_not_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "PATTERN_S_MAX", 0.05)
    slow = DenormalizedStructureBuilder().with_members({"Name": {"type": "string"}}).build_model()
    slow.members["Name"].metadata["pattern"] = r"((a?|aa?)+)+b"
    assert "Member must satisfy" in get_validation_message(slow, {"Name": "a" * 60})


def shape(name: str) -> Any:
    return KMS.operation_model(name).input_shape


def test_an_invalid_body_is_a_serialization_error() -> None:
    deep = (b'{"a": ' * 10_000, b"[" * 100_000)
    for body in (b"[]", b"null", b"\xff", b"{", *deep, b"1e999"):
        with pytest.raises(AwsError, match="SerializationException"):
            parser.parse_json(shape("Encrypt"), body)


@pytest.mark.parametrize(
    ("operation", "member", "wrong"),
    [
        ("Encrypt", "KeyId", [1, ["x"]]),
        ("Encrypt", "Plaintext", ["a", 1]),
        ("Encrypt", "DryRun", [1, "true"]),
        ("Encrypt", "EncryptionContext", [[], {"a": 1}]),
        ("TagResource", "Tags", [{}, ["x"]]),
        ("ScheduleKeyDeletion", "PendingWindowInDays", [True, 1.5, 2**31, []]),
        ("ImportKeyMaterial", "ValidTo", [True, "soon", 1e300, []]),
    ],
)
def test_a_json_member_of_another_type_is_rejected(operation: str, member: str, wrong: list[Any]) -> None:
    for value in wrong:
        with pytest.raises(AwsError, match="SerializationException"):
            parser.parse_json(shape(operation), json.dumps({member: value}).encode())


def test_cbor_has_one_value_of_limited_depth_and_no_tags_but_times() -> None:
    time = {"at": cbor2.CBORTag(1, 7), "unset": cbor2.undefined}
    assert (cbor.decode(cbor2.dumps(time)), cbor.decode(b"")) == ({"at": 7}, {})
    tagged = [cbor2.dumps(cbor2.CBORTag(tag, value)) for tag, value in ((2, b"a"), (28, []), (35, "a"), (9999, 1))]
    deep = b"\x81" * (parser.DEPTH_MAX + 1) + b"\x80"
    for body in (*tagged, deep, b"\xa1", b"\xa0\xa0", cbor2.dumps({1: 1})):
        with pytest.raises(AwsError, match="SerializationException"):
            cbor.decode(body)


def test_unknown_and_null_members_are_ignored() -> None:
    assert parser.parse_json(shape("Encrypt"), b'{"KeyId": null, "New": [1], "DryRun": true}') == {"DryRun": True}
    assert parser.parse_json(shape("Encrypt"), b"") == {}
    assert parser.parse_json(shape("GenerateRandom"), b'{"NumberOfBytes": 7.0}') == {"NumberOfBytes": 7}
    fields = {"RoleArn": "x", "New.member.1": "y", "Tags.member.7.Key": "b", "Tags.member.2.Key": "a"}
    parameters = parser.parse_query(STS.operation_model("AssumeRole").input_shape, fields)
    assert parameters == {"RoleArn": "x", "Tags": [{"Key": "a"}, {"Key": "b"}]}


def test_an_invalid_form_field_is_malformed_input() -> None:
    for name in ("Tags.member.x.Key", "Tags.member.-1.Key", "Tags.member." + "9" * 5000, "DurationSeconds"):
        with pytest.raises(AwsError, match="MalformedInput"):
            parser.parse_query(STS.operation_model("AssumeRole").input_shape, {name: "1e3"})


def serialize_request(operation: OperationModel, parameters: Mapping[str, Any]) -> tuple[str, dict[str, str], bytes]:
    protocol = operation.service_model.metadata["protocol"]
    request = create_serializer(protocol, include_validation=False).serialize_to_request(parameters, operation)
    body = request["body"]
    encoded = body if isinstance(body, bytes) else urlencode(body).encode()
    return request["url_path"], {name.lower(): value for name, value in request["headers"].items()}, encoded


def parse_response(operation: OperationModel, status: int, body: bytes) -> dict[str, Any]:
    parser = create_parser(operation.service_model.metadata["protocol"])
    response = {"status_code": status, "headers": {}, "body": body, "context": {"operation_name": operation.name}}
    parsed: dict[str, Any] = parser.parse(response, operation.output_shape)
    return parsed


def select_codec(path: str, headers: Mapping[str, str], body: bytes) -> tuple[endpoint.Codec, endpoint.RequestTarget]:
    codec = endpoint.select_codec(headers)
    return codec, codec.target(path, headers, body)


SCALARS = {
    "string": "<größe> & 1+1=%2",
    "blob": b"\xff\0+/",
    "boolean": True,
    "integer": -(2**31),
    "long": 2**53,
    "double": 0.1,
    "float": 0.5,
    "timestamp": datetime.datetime(2014, 11, 13, 17, 0, 1, tzinfo=datetime.UTC),
}


def example(shape: Shape | None) -> Any:
    """A value with all members, without regard to the limits of the model."""
    if shape is None:
        return {}
    if isinstance(shape, StructureShape):
        members = [*shape.members.items()][: 1 if shape.is_tagged_union else None]
        return {name: example(member) for name, member in members}
    if isinstance(shape, ListShape):
        return [example(shape.member)] * 2
    if isinstance(shape, MapShape):
        return {example(shape.key): example(shape.value)}
    return SCALARS[shape.type_name]


@pytest.mark.parametrize("model", SERVICES + CBOR_SERVICES, ids=lambda model: str(model.service_name))
def test_each_request_of_botocore_is_parsed_and_botocore_parses_its_response(model: ServiceModel) -> None:
    for operation in map(model.operation_model, model.operation_names):
        parameters = example(operation.input_shape)
        result = example(operation.output_shape)
        codec, target = select_codec(*serialize_request(operation, parameters))
        assert (target.operation, codec.parse_parameters(operation, target.content)) == (operation.name, parameters)
        response = parse_response(operation, 200, codec.serialize_response(operation, result, "an-id"))
        del response["ResponseMetadata"]
        assert response == result, operation.name


@pytest.mark.parametrize("model", SERVICES + CBOR_SERVICES, ids=lambda model: str(model.service_name))
def test_botocore_raises_the_class_of_each_error(model: ServiceModel) -> None:
    operation = model.operation_model(model.operation_names[0])
    codec, _ = select_codec(*serialize_request(operation, {}))
    for shape in model.error_shapes:
        error = AwsError(shape.error_code, "why <it> failed")
        status = models.get_status(error, model)
        assert 400 <= status < 600
        response = parse_response(operation, status, codec.encode_error(error, model, status, "an-id"))
        # CBOR names the shape, and two shapes of CloudWatch have the same code.
        name = model.shape_for_error_code(shape.error_code).name
        assert response["Error"]["Code"] == (name if model in CBOR_SERVICES else shape.error_code)
        assert response["Error"]["Message"] == "why <it> failed"


def test_an_account_is_twelve_digits_and_has_a_default() -> None:
    assert account.read({account.VARIABLE: "123456789012"}) == "123456789012"
    assert account.read({}) == account.read({account.VARIABLE: ""}) == account.DEFAULT
    for text in ("12345678901", "1234567890123", "12345678901a", "١٢٣٤٥٦٧٨٩٠١٢"):
        with pytest.raises(errors.UsageError, match="expected twelve digits"):
            account.read({account.VARIABLE: text})

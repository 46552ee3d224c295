"""The AWS protocols of the gateway, compared with botocore."""

from __future__ import annotations

import contextlib
import datetime
import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import pytest
import regex
from botocore.model import (
    DenormalizedStructureBuilder,
    ListShape,
    MapShape,
    OperationModel,
    ServiceModel,
    Shape,
    StringShape,
    StructureShape,
)
from botocore.parsers import create_parser
from botocore.serialize import create_serializer
from hypothesis import HealthCheck, given, settings, strategies

from sixfold import errors
from sixfold.gateway.aws import account, endpoint, parser, validation
from sixfold.gateway.aws import service as models

KMS, STS, IAM = SERVICES = [models.service(name) for name in ("kms", "sts", "iam")]

TAGS = [{"TagKey": "a", "TagValue": ""}, {"TagKey": "", "TagValue": "b" * 257}]
ASSUMED = {"RoleArn": "arn:aws:iam::000000000000:role/x", "RoleSessionName": "with space", "DurationSeconds": 899}
GIVEN: list[tuple[str, str, Mapping[str, Any], list[tuple[str, str]]]] = [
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


def told(shape: StructureShape | None, parameters: Mapping[str, Any]) -> str:
    with pytest.raises(models.AwsError) as caught:
        validation.check(shape, parameters)
    assert caught.value.code == "ValidationException"
    return caught.value.message


@pytest.mark.parametrize(("service", "operation", "parameters", "expected"), GIVEN)
def test_a_violated_constraint_has_the_message_of_aws(
    service: str, operation: str, parameters: Mapping[str, Any], expected: list[tuple[str, str]]
) -> None:
    shape = models.service(service).operation_model(operation).input_shape
    if expected:
        noun = "error" if len(expected) == 1 else "errors"
        said = [f"Value {value} failed to satisfy constraint: Member must {must}" for value, must in expected]
        assert told(shape, parameters) == f"{len(expected)} validation {noun} detected: {'; '.join(said)}"
    else:
        validation.check(shape, parameters)


def test_an_answer_lists_at_most_ten_violations() -> None:
    found = told(shape("TagResource"), {"KeyId": "x", "Tags": [{"TagKey": "", "TagValue": ""}] * 1000})
    assert found.startswith("10 validation errors detected: ")
    assert len(found) < 2000


def test_each_pattern_of_the_models_compiles() -> None:
    shapes = [model.shape_for(name) for model in SERVICES for name in model.shape_names]
    patterns = [shape.metadata["pattern"] for shape in shapes if "pattern" in shape.metadata]
    assert len([regex.compile(pattern) for pattern in patterns]) > 20


def test_a_pattern_that_takes_too_long_does_not_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "PATTERN_S_MAX", 0.05)
    slow = DenormalizedStructureBuilder().with_members({"Name": {"type": "string"}}).build_model()
    slow.members["Name"].metadata["pattern"] = r"((a?|aa?)+)+b"
    assert "Member must satisfy" in told(slow, {"Name": "a" * 60})


KINDS: dict[str, type | tuple[type, ...]] = {
    "KeyId": str,
    "PendingWindowInDays": int,
    "Tags": list,
    "EncryptionContext": dict,
    "Plaintext": bytes,
    "ValidTo": datetime.datetime,
    "DryRun": bool,
}
VALUES = strategies.recursive(
    strategies.none() | strategies.booleans() | strategies.integers() | strategies.floats() | strategies.text(),
    lambda inner: strategies.lists(inner) | strategies.dictionaries(strategies.text(), inner),
)


def shape(name: str) -> Any:
    return KMS.operation_model(name).input_shape


@settings(max_examples=100, deadline=None)
@given(VALUES, strategies.sampled_from([*KINDS]))
def test_a_json_member_has_its_type_or_is_rejected(value: Any, name: str) -> None:
    operation = {"PendingWindowInDays": "ScheduleKeyDeletion", "Tags": "TagResource", "ValidTo": "ImportKeyMaterial"}
    expected = shape(operation.get(name, "Encrypt"))
    with contextlib.suppress(models.AwsError):
        found = parser.json(expected, json.dumps({name: value}).encode())
        validation.check(expected, found)
        assert isinstance(found[name], KINDS[name])


@settings(max_examples=100, deadline=None)
@given(strategies.binary(max_size=200) | strategies.text("Tags.member1Key=&%;Va", max_size=200).map(str.encode))
def test_a_form_is_parsed_or_rejected(body: bytes) -> None:
    with contextlib.suppress(models.AwsError):
        found = parser.query(IAM.operation_model("TagRole").input_shape, parser.form(body))
        assert all(isinstance(each, dict) for each in found.get("Tags", []))


def test_an_invalid_body_is_a_serialization_error() -> None:
    deep = (b'{"a": ' * 10_000, b"[" * 100_000)
    for body in (b"[]", b"null", b"\xff", b"{", *deep, b'{"KeyId": 1}', b'{"Plaintext": "a"}', b"1e999"):
        with pytest.raises(models.AwsError, match="SerializationException"):
            parser.json(shape("Encrypt"), body)


def test_unknown_and_null_members_are_ignored() -> None:
    assert parser.json(shape("Encrypt"), b'{"KeyId": null, "New": [1], "DryRun": true}') == {"DryRun": True}
    assert parser.json(shape("Encrypt"), b"") == {}
    fields = {"RoleArn": "x", "New.member.1": "y", "Tags.member.7.Key": "b", "Tags.member.2.Key": "a"}
    found = parser.query(STS.operation_model("AssumeRole").input_shape, fields)
    assert found == {"RoleArn": "x", "Tags": [{"Key": "a"}, {"Key": "b"}]}


def test_an_invalid_form_field_is_malformed_input() -> None:
    for name in ("Tags.member.x.Key", "Tags.member.-1.Key", "Tags.member." + "9" * 5000, "DurationSeconds"):
        with pytest.raises(models.AwsError, match="MalformedInput"):
            parser.query(STS.operation_model("AssumeRole").input_shape, {name: "1e3"})


OPERATIONS = [
    model.operation_model(name)
    for model, step in ((KMS, 1), (STS, 1), (IAM, 5))  # IAM's are many and much alike
    for name in model.operation_names[::step]
]
CHECKED = settings(max_examples=5, deadline=None, suppress_health_check=list(HealthCheck))


def sent(operation: OperationModel, parameters: Mapping[str, Any]) -> tuple[dict[str, str], bytes]:
    protocol = operation.service_model.metadata["protocol"]
    request = create_serializer(protocol, include_validation=False).serialize_to_request(parameters, operation)
    body = request["body"]
    encoded = body if isinstance(body, bytes) else urlencode(body).encode()
    return {name.lower(): value for name, value in request["headers"].items()}, encoded


def heard(operation: OperationModel, status: int, body: bytes) -> dict[str, Any]:
    parser = create_parser(operation.service_model.metadata["protocol"])
    answer = {"status_code": status, "headers": {}, "body": body, "context": {"operation_name": operation.name}}
    parsed: dict[str, Any] = parser.parse(answer, operation.output_shape)
    return parsed


def codec_of(headers: Mapping[str, str], body: bytes) -> tuple[endpoint.Codec, endpoint.Asked]:
    for codec in endpoint.CODECS:
        asked = codec.asked(headers, body)
        if asked is not None:
            return codec, asked
    raise AssertionError("no codec takes it")


_TEXT = strategies.text(
    # What XML 1.0 can hold, as the query protocol's answers must; a parser makes one line end of the others.
    strategies.characters(codec="utf-8", exclude_categories=("Cc", "Cs"), exclude_characters="\ufffe\uffff\x85\u2028"),
    max_size=20,
)
_MOMENTS = strategies.integers(0, 4_000_000_000).map(lambda at: datetime.datetime.fromtimestamp(at, datetime.UTC))
_SCALARS: dict[str, strategies.SearchStrategy[Any]] = {
    "blob": strategies.binary(max_size=20),
    "boolean": strategies.booleans(),
    "integer": strategies.integers(-(2**31), 2**31 - 1),
    "long": strategies.integers(-(2**53), 2**53),
    "float": strategies.floats(-1e6, 1e6, width=32),
    "double": strategies.floats(-1e6, 1e6),
    "timestamp": _MOMENTS,
}


def values(shape: Shape | None, depth: int = 0) -> strategies.SearchStrategy[Any]:
    """Values of the right types, without regard to the limits of the model."""
    if shape is None:
        return strategies.just({})
    if isinstance(shape, StructureShape) and shape.is_tagged_union:
        one = [strategies.fixed_dictionaries({name: values(each, depth + 1)}) for name, each in shape.members.items()]
        return strategies.one_of(one)
    if isinstance(shape, StructureShape):
        members = {name: values(member, depth + 1) for name, member in shape.members.items()} if depth < 5 else {}
        return strategies.fixed_dictionaries({}, optional=members)
    if isinstance(shape, ListShape):
        return strategies.lists(values(shape.member, depth + 1), max_size=3)
    if isinstance(shape, MapShape):
        return strategies.dictionaries(values(shape.key, depth + 1), values(shape.value, depth + 1), max_size=3)
    if isinstance(shape, StringShape) and shape.enum:
        return strategies.sampled_from(shape.enum)
    return _SCALARS.get(shape.type_name, _TEXT)


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda each: str(each.name))
@CHECKED
@given(strategies.data())
def test_each_request_of_botocore_is_parsed(operation: OperationModel, data: strategies.DataObject) -> None:
    parameters = data.draw(values(operation.input_shape))
    codec, asked = codec_of(*sent(operation, parameters))
    assert models.Services(["kms", "sts", "iam"]).operation(asked.address, asked.operation) is not None
    assert asked.operation == operation.name
    found = codec.parameters(operation, asked.content)
    if asked.address.protocol == "query":
        assert bare(found) == bare(parameters)
    else:
        assert found == parameters


def bare(value: Any) -> Any:
    """`value` without empty members, which the query protocol cannot express."""
    if isinstance(value, dict):
        return {key: bare(each) for key, each in value.items() if bare(each) not in ({}, [])}
    if isinstance(value, list):
        return [bare(each) for each in value if bare(each) not in ({}, [])]
    return value


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda each: str(each.name))
@CHECKED
@given(strategies.data())
def test_botocore_parses_each_response(operation: OperationModel, data: strategies.DataObject) -> None:
    result = data.draw(values(operation.output_shape))
    codec, _ = codec_of(*sent(operation, {}))
    found = heard(operation, 200, codec.answer(operation, result, "an-id"))
    found.pop("ResponseMetadata")
    assert bare(found) == bare(result)


@pytest.mark.parametrize("model", SERVICES, ids=lambda each: str(each.service_name))
def test_botocore_raises_the_class_of_each_error(model: ServiceModel) -> None:
    operation = model.operation_model(model.operation_names[0])
    codec, _ = codec_of(*sent(operation, {}))
    for shape in model.error_shapes:
        fault = models.AwsError(shape.error_code, "why <it> failed")
        status = models.status_of(fault, model)
        assert 400 <= status < 600
        found = heard(operation, status, codec.fault(fault, model, status, "an-id"))
        assert model.shape_for_error_code(found["Error"]["Code"]) is shape
        assert found["Error"]["Message"] == "why <it> failed"


def test_the_account_has_a_default() -> None:
    assert account.read({account.VARIABLE: "123456789012"}) == "123456789012"
    assert account.read({}) == account.read({account.VARIABLE: ""}) == account.DEFAULT


def test_an_invalid_account_is_rejected() -> None:
    for text in ("12345678901", "1234567890123", "12345678901a", "١٢٣٤٥٦٧٨٩٠١٢"):
        with pytest.raises(errors.UsageError, match="expected twelve digits"):
            account.read({account.VARIABLE: text})


def test_a_service_model_has_no_documentation() -> None:
    """The texts would take 40 % of the gateway's memory for models. Members with that name are kept."""
    assert KMS.documentation == ""
    members = models._undocumented([("documentation", {"shape": "Text"}), ("name", "x")])
    assert members == {"documentation": {"shape": "Text"}, "name": "x"}

"""Converts parameters and results of KMS operations from and to JSON, with AWS's model.

AWS's models are imported when they are first needed. The import takes about 0.1 s, and every process of the system
would otherwise pay for it at startup.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from sixfold_functions.kms.serve.signed_requests import MAINTENANCE

if TYPE_CHECKING:
    from botocore.model import OperationModel

SERVICE = "kms"


def _get_operation_model(name: str) -> OperationModel | None:
    if name == MAINTENANCE:  # AWS lacks it, and an idle system need not load the model every hour
        return None
    from sixfold_functions.shared.aws import models

    model = models.load_model(SERVICE)
    return model.operation_model(name) if name in model.operation_names else None


def parse_parameters(operation: str, body: bytes) -> dict[str, Any]:
    """Parses and validates the parameters of a request. Raises AwsError."""
    if not body:
        return {}
    from sixfold_functions.shared.aws import parser, validation

    model = _get_operation_model(operation)
    shape = None if model is None else model.input_shape
    parameters = parser.parse_json(shape, body)
    validation.check(shape, parameters)
    return parameters


def encode_parameters(operation: str, parameters: Mapping[str, Any]) -> bytes:
    """Encodes the parameters of a KMS request as JSON."""
    from sixfold_functions.shared.aws import serializer

    model = _get_operation_model(operation)
    return b"" if model is None else serializer.serialize_json(model.input_shape, parameters)


def encode_result(operation: str, result: Mapping[str, Any]) -> bytes:
    """Encodes the result of a KMS operation as JSON."""
    from sixfold_functions.shared.aws import serializer

    model = _get_operation_model(operation)
    return b"" if model is None else serializer.serialize_json(model.output_shape, result)


def parse_result(operation: str, body: bytes) -> dict[str, Any]:
    """Parses the JSON result of a KMS operation."""
    from sixfold_functions.shared.aws import parser

    model = _get_operation_model(operation)
    return {} if model is None else parser.parse_json(model.output_shape, body)

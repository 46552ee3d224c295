"""The service models of botocore, and what follows from them: the operation of a request, and the status of an error."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING

from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address

if TYPE_CHECKING:
    from botocore.model import OperationModel, ServiceModel

# Errors for AWS clients: code and message, with the HTTP status from the service's model.

STATUS: Mapping[str, int] = {
    "AccessDenied": 403,
    "IncompleteSignature": 403,
    "InternalFailure": 500,
    "InvalidClientTokenId": 403,
    "MissingAuthenticationToken": 403,
    "RequestEntityTooLarge": 413,
    "ServiceUnavailable": 503,
    "SignatureDoesNotMatch": 403,
}
"""Status of error codes that no service model contains; others are 400. AWS, "Common Errors" of the STS and KMS API
references."""
_UNMARKED_FAULTS = frozenset({"KMSInternalException"})
"""Errors that AWS sends with the status 500, so that clients retry, although their models do not say so. Source: AWS KMS
API Reference."""


def get_status(error: AwsError, model: ServiceModel | None) -> int:
    """The HTTP status of an error."""
    if error.status is not None:
        return error.status
    shape = None if model is None else model.shape_for_error_code(error.code)
    if shape is None:
        return STATUS.get(error.code, 400)
    if error.code in _UNMARKED_FAULTS:
        return 500
    status_code = shape.metadata.get("error", {}).get("httpStatusCode")
    if status_code:
        return int(status_code)
    return 500 if shape.metadata.get("fault") else 400


# Service models of botocore: operations, shapes, limits, errors.
# They are files in the botocore package (Apache-2.0, by AWS), each loaded at first use. No connection is opened.


@functools.cache
def load_model(name: str) -> ServiceModel:
    """Loads botocore's description of the API of the AWS service `name`, such as `kms` or `sts`."""
    from sixfold_functions.shared.aws import model_files

    return model_files.read_model(name)


def check_scope(model: ServiceModel, signed_for: str, code: str = "InvalidSignatureException") -> None:
    """Raises AwsError if a call was signed for another service.

    `signed_for` is empty for an unsigned call.
    """
    if signed_for not in ("", model.signing_name):
        raise AwsError(
            code,
            f"Credential should be scoped to correct service: '{model.signing_name}'.",
            status=403,
        )


class ServiceModels:
    """Finds the AWS service and the operation that a request to the gateway names."""

    def __init__(self, names: Mapping[Address, str]) -> None:
        """`names` has the name of the service at each address. Its model is loaded at first use."""
        self._names = names
        self._operations: dict[tuple[Address, str], OperationModel] = {}
        """Cached operations."""

    def find(self, address: Address) -> ServiceModel | None:
        """Returns the AWS service that a request names by `address` (protocol, and API version or prefix), or None."""
        name = self._names.get(address)
        return None if name is None else load_model(name)

    def find_operation(self, address: Address, name: str) -> OperationModel | None:
        """Returns botocore's model of the operation `name` of the AWS service at `address`; None if it is unknown."""
        operation = self._operations.get((address, name))
        if operation is None:
            model = self.find(address)
            if model is not None and name in model.operation_names:
                operation = self._operations[address, name] = model.operation_model(name)
        return operation

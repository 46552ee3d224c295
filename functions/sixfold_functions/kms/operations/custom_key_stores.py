"""KMS API operations for custom key stores (AWS CloudHSM clusters, external key managers).

None can be created, so the responses are those of an account that has none.
"""

from __future__ import annotations

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.operations import keys
from sixfold_functions.shared.aws.members import check_exclusive


def not_found_error() -> AwsError:
    """Creates the error for a call that names a custom key store."""
    return AwsError("CustomKeyStoreNotFoundException", "There are no custom key stores; the root key protects all keys")


def create(call: Call) -> Outcome:
    """Handles CreateCustomKeyStore. Always raises AwsError."""
    authorization.authorize_without_key(call)
    raise AwsError(
        "UnsupportedOperationException",
        f"{call.operation} is not supported, because there are no custom key stores. "
        "Create keys without CustomKeyStoreId and XksKeyId; the root key protects them",
    )


def describe(call: Call) -> Outcome:
    """Handles DescribeCustomKeyStores."""
    authorization.authorize_without_key(call)
    check_exclusive(call.parameters, "CustomKeyStoreId", "CustomKeyStoreName")
    if call.get("CustomKeyStoreId") or call.get("CustomKeyStoreName"):
        raise not_found_error()
    return Outcome(keys.paginate(call, {}, "CustomKeyStores"))


def change(call: Call) -> Outcome:
    """Handles the operations that connect, disconnect, update and delete a store. Always raises AwsError."""
    authorization.authorize_without_key(call)
    raise not_found_error()

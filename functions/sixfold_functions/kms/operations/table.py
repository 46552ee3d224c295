"""All operations of the KMS API: their handlers, and whether they change keys, aliases or grants.

Operations that change something are sent to the function `kms.serve`, which handles them one after the other. All other
operations can be handled by any process that knows the keys.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.kms.access import declarations
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.operations import (
    aliases,
    custom_key_stores,
    encrypt,
    grants,
    import_material,
    keys,
    last_usage,
    lifecycle,
    replicas,
    sign,
)


class Operation(NamedTuple):
    """The handler of a KMS API operation, and whether the operation changes keys, aliases or grants."""

    run: Callable[[Call], Outcome]
    changes: bool = False


OPERATIONS: Mapping[str, Operation] = {
    "CancelKeyDeletion": Operation(lifecycle.cancel_deletion, changes=True),
    "ConnectCustomKeyStore": Operation(custom_key_stores.change),
    "CreateAlias": Operation(aliases.create_alias, changes=True),
    "CreateCustomKeyStore": Operation(custom_key_stores.create),
    "CreateGrant": Operation(grants.create_grant, changes=True),
    "CreateKey": Operation(keys.create_key, changes=True),
    "Decapsulate": Operation(sign.decapsulate),
    "Decrypt": Operation(encrypt.decrypt),
    "DeleteAlias": Operation(aliases.delete_alias, changes=True),
    "DeleteCustomKeyStore": Operation(custom_key_stores.change),
    "DeleteImportedKeyMaterial": Operation(import_material.delete_material, changes=True),
    "DeriveSharedSecret": Operation(sign.derive_shared_secret),
    "DescribeCustomKeyStores": Operation(custom_key_stores.describe),
    "DescribeKey": Operation(keys.describe_key),
    "DisableKey": Operation(keys.disable_key, changes=True),
    "DisableKeyRotation": Operation(lifecycle.disable_rotation, changes=True),
    "DisconnectCustomKeyStore": Operation(custom_key_stores.change),
    "EnableKey": Operation(keys.enable_key, changes=True),
    "EnableKeyRotation": Operation(lifecycle.enable_rotation, changes=True),
    "Encapsulate": Operation(sign.encapsulate),
    "Encrypt": Operation(encrypt.encrypt),
    "GenerateDataKey": Operation(encrypt.generate_data_key),
    "GenerateDataKeyPair": Operation(encrypt.generate_pair),
    "GenerateDataKeyPairWithoutPlaintext": Operation(encrypt.generate_pair),
    "GenerateDataKeyWithoutPlaintext": Operation(encrypt.generate_data_key),
    "GenerateMac": Operation(sign.generate_mac),
    "GenerateRandom": Operation(encrypt.generate_random),
    "GetKeyLastUsage": Operation(last_usage.get_last_usage),
    "GetKeyPolicy": Operation(keys.get_policy),
    "GetKeyRotationStatus": Operation(lifecycle.get_rotation_status),
    "GetParametersForImport": Operation(import_material.get_parameters),
    "GetPublicKey": Operation(sign.get_public_key),
    "ImportKeyMaterial": Operation(import_material.import_material, changes=True),
    "ListAliases": Operation(aliases.list_aliases),
    "ListGrants": Operation(grants.list_grants),
    "ListKeyPolicies": Operation(keys.list_policies),
    "ListKeyRotations": Operation(lifecycle.list_rotations),
    "ListKeys": Operation(keys.list_keys),
    "ListResourceTags": Operation(keys.list_tags),
    "ListRetirableGrants": Operation(grants.list_retirable_grants),
    "PutKeyPolicy": Operation(keys.put_policy, changes=True),
    "ReEncrypt": Operation(encrypt.re_encrypt),
    "ReplicateKey": Operation(replicas.replicate, changes=True),
    "RetireGrant": Operation(grants.retire_grant, changes=True),
    "RevokeGrant": Operation(grants.revoke_grant, changes=True),
    "RotateKeyOnDemand": Operation(lifecycle.rotate, changes=True),
    "ScheduleKeyDeletion": Operation(lifecycle.schedule_deletion, changes=True),
    "Sign": Operation(sign.sign),
    "TagResource": Operation(keys.tag_resource, changes=True),
    "UntagResource": Operation(keys.untag_resource, changes=True),
    "UpdateAlias": Operation(aliases.update_alias, changes=True),
    "UpdateCustomKeyStore": Operation(custom_key_stores.change),
    "UpdateKeyDescription": Operation(keys.update_description, changes=True),
    "UpdatePrimaryRegion": Operation(replicas.update_primary, changes=True),
    "Verify": Operation(sign.verify),
    "VerifyMac": Operation(sign.verify_mac),
}


def run(call: Call) -> Outcome:
    """Runs the handler of the KMS operation that `call` requests. Raises AwsError."""
    if call.get("Recipient") is not None:
        raise AwsError(
            "UnsupportedOperationException",
            "Recipient is not supported, because there are no attested enclaves. Remove it",
        )
    operation = OPERATIONS[call.operation]
    # Checked here and not in the gateway, because requests also come over the bus, and before a change is stored.
    with declarations.create_check(call.operation) as check:
        outcome = operation.run(call._replace(is_mutating=True) if operation.changes else call)
    check.verify()
    return outcome

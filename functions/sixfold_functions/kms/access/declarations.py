"""The permission that each KMS operation needs."""

from __future__ import annotations

import functools

from sixfold.gateway import permissions

_KEY = "arn:aws:kms:*:key/*"
_WITHOUT_KEY = (
    *("GenerateRandom", "ListKeys", "ListRetirableGrants", "DescribeCustomKeyStores"),
    *(f"{verb}CustomKeyStore" for verb in ("Connect", "Create", "Delete", "Disconnect", "Update")),
)
_SPECIAL: dict[str, permissions.Declaration] = {
    **permissions.declare("kms", _WITHOUT_KEY, permissions.NO_RESOURCE),
    **permissions.declare("kms", ["ListAliases"], _KEY, permissions.NO_RESOURCE),
    **permissions.declare("kms", ["CreateAlias", "DeleteAlias", "UpdateAlias"], "arn:aws:kms:*:alias/*"),
    "ReEncrypt": permissions.Permission(("kms:ReEncryptTo",), (_KEY,)),
}


@functools.cache
def get_declaration(operation: str) -> permissions.Declaration:
    """Returns the permission of an operation. Most need the action of their own name on a key."""
    return _SPECIAL.get(operation) or permissions.Permission((f"kms:{operation}",), (_KEY,))


def create_check(operation: str) -> permissions.DecisionCheck:
    """Returns the check that a call of `operation` is allowed its permission."""
    return permissions.DecisionCheck(operation, get_declaration(operation))

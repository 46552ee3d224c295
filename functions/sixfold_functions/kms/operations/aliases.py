"""KMS API operations for aliases. An alias is a name for a key, and can be changed to point to another key.

An alias determines which key others use for encryption. An alias therefore has its own ARN: the caller's own policies
must allow the operation on the alias, in addition to the permission for the key.

Source: AWS KMS Developer Guide, "Controlling access to aliases".
"""

from __future__ import annotations

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.kms import AliasChanged
from sixfold_functions.kms.access import authorization
from sixfold_functions.kms.access.call import Call, Outcome
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.operations import keys

ALIASES_MAX = 50
"""AWS's limit per key."""
SYSTEM_PREFIX = "alias/sixfold/"
"""Aliases of the keys that services create. A user who could create one would choose the key of other users' secrets."""


def validate_alias(alias: str) -> str:
    """Returns `alias` if it is a valid alias name that AWS has not reserved. Raises AwsError otherwise."""
    if alias.startswith("alias/aws/"):
        raise AwsError(
            "NotAuthorizedException", "The alias name for a customer managed CMK cannot begin with alias/aws/."
        )
    if not alias.startswith("alias/") or alias == "alias/":
        raise AwsError(
            "ValidationException",
            'Alias must start with the prefix "alias/". Please see '
            "https://docs.aws.amazon.com/kms/latest/developerguide/kms-alias.html",
        )
    if ":" in alias:
        raise AwsError("ValidationException", f"{alias} contains invalid characters for an alias")
    if not key_store.ALIAS.match(alias):
        raise AwsError("InvalidAliasNameException", "expected alias/ and 1 to 250 letters, digits, /, _ or -")
    return alias


def _parse_target(call: Call) -> str:
    target: str = call.get("TargetKeyId", "")
    if "alias/" in target:
        raise AwsError("ValidationException", "Aliases must refer to keys. Not aliases")
    return target


def create_alias(call: Call) -> Outcome:
    """Handles CreateAlias. Needs permission for the alias and for the key."""
    key = authorization.get_usable_key(call, key_ref=_parse_target(call))
    alias = validate_alias(call.get("AliasName", ""))
    if alias.startswith(SYSTEM_PREFIX) and call.caller.kind != "Root":
        raise AwsError(
            "NotAuthorizedException", f"Aliases that begin with {SYSTEM_PREFIX} are reserved for the system."
        )
    _authorize(call, alias)
    region = call.region
    if alias in region.aliases:
        arn = key_store.format_arn_prefix(region.name) + alias
        raise AwsError("AlreadyExistsException", f"An alias with the name {arn} already exists")
    _check_limit(call, key.key_id)
    now_ms = call.service.now_ms
    entry = key_store.record_key(region.name, alias)
    event = AliasChanged(
        entry=entry, alias=alias, key_id=key.key_id, changed_at_ms=now_ms, created_at_ms=now_ms, region=region.name
    )
    return Outcome({}, key_store.format_key_arn(key), (event,))


def _check_limit(call: Call, key_id: str) -> None:
    if len(call.region.list_aliases(key_id)) >= ALIASES_MAX:
        raise AwsError("LimitExceededException", f"A key can have at most {ALIASES_MAX} aliases")


def update_alias(call: Call) -> Outcome:
    """Handles UpdateAlias: moves an alias to another key of the same type.

    Needs permission for both keys.
    """
    alias = validate_alias(call.get("AliasName", ""))
    target = _parse_target(call)
    existing = _get_alias(call, alias)
    old_key = authorization.authorize(call, call.region.find(existing.key_id), call.operation)
    key = authorization.get_usable_key(call, key_ref=target)
    if (old_key.usage, old_key.spec == "SYMMETRIC_DEFAULT") != (key.usage, key.spec == "SYMMETRIC_DEFAULT"):
        raise AwsError("ValidationException", "An alias can only be moved to a key of the same type and usage")
    if key.key_id != existing.key_id:
        _check_limit(call, key.key_id)
    changed = replace(existing, key_id=key.key_id, changed_at_ms=call.service.now_ms)
    return Outcome({}, key_store.format_key_arn(key), (changed,))


def delete_alias(call: Call) -> Outcome:
    """Handles DeleteAlias. The key is not deleted."""
    existing = _get_alias(call, validate_alias(call.get("AliasName", "")))
    key = authorization.get_usable_key(call, key_ref=existing.key_id)
    deletion = replace(existing, key_id="", changed_at_ms=call.service.now_ms)
    return Outcome({}, key_store.format_key_arn(key), (deletion,))


def _authorize(call: Call, alias: str) -> None:
    authorization.authorize_without_key(call, key_store.format_arn_prefix(call.region.name) + alias)


def _get_alias(call: Call, alias: str) -> AliasChanged:
    _authorize(call, alias)
    existing = call.region.aliases.get(alias)
    if existing is None:
        raise AwsError(
            "NotFoundException", f"Alias {key_store.format_arn_prefix(call.region.name)}{alias} is not found."
        )
    return existing


def list_aliases(call: Call) -> Outcome:
    """Handles ListAliases, for one key or all keys, sorted by name."""
    arn = ""
    key_id = ""
    if call.get("KeyId"):
        key = authorization.get_usable_key(call)
        arn = key_store.format_key_arn(key)
        key_id = key.key_id
    else:
        authorization.authorize_without_key(call)
    aliases = {
        alias.alias: {
            "AliasName": alias.alias,
            "AliasArn": key_store.format_arn_prefix(call.region.name) + alias.alias,
            "TargetKeyId": alias.key_id,
            "CreationDate": keys.to_datetime(alias.created_at_ms),
            "LastUpdatedDate": keys.to_datetime(alias.changed_at_ms),
        }
        for alias in (*call.region.aliases.values(), *key_store.list_aws_aliases(call.region.name))
        if not key_id or alias.key_id == key_id
    }
    return Outcome(keys.paginate(call, aliases, "Aliases", default=50), arn)

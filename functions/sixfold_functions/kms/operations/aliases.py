"""KMS API operations for aliases. An alias is a name for a key, and can be changed to point to another key.

An alias determines which key others use for encryption. An alias therefore has its own ARN: the caller's own policies
must allow the operation on the alias, in addition to the permission for the key.

Source: AWS KMS Developer Guide, "Controlling access to aliases".
"""

from __future__ import annotations

from sixfold_events.types.kms import AliasChanged
from sixfold_functions.kms import authorization, key_store
from sixfold_functions.kms.authorization import Call, KmsApiError, Outcome
from sixfold_functions.kms.operations import keys

ALIASES_MAX = 50
"""AWS's limit per key."""


def checked(alias: str) -> str:
    """Returns `alias` if it is a valid alias name that AWS has not reserved. Raises KmsApiError otherwise."""
    if alias.startswith("alias/aws/"):
        raise KmsApiError(
            "NotAuthorizedException", "The alias name for a customer managed CMK cannot begin with alias/aws/."
        )
    if not alias.startswith("alias/") or alias == "alias/":
        raise KmsApiError(
            "ValidationException",
            'Alias must start with the prefix "alias/". Please see '
            "https://docs.aws.amazon.com/kms/latest/developerguide/kms-alias.html",
        )
    if ":" in alias:
        raise KmsApiError("ValidationException", f"{alias} contains invalid characters for an alias")
    if not key_store.ALIAS.match(alias):
        raise KmsApiError("InvalidAliasNameException", "expected alias/ and 1 to 250 letters, digits, /, _ or -")
    return alias


def create_alias(call: Call) -> Outcome:
    """Handles CreateAlias. Needs permission for the alias and for the key."""
    target = call.get("TargetKeyId", "")
    if "alias/" in target:
        raise KmsApiError("ValidationException", "Aliases must refer to keys. Not aliases")
    key = authorization.use(call, named=target)
    return Outcome({}, key_store.key_arn(key), (made(call, checked(call.get("AliasName", "")), key.key_id),))


def made(call: Call, alias: str, key_id: str) -> AliasChanged:
    """Returns the event that creates `alias` for a key.

    Raises KmsApiError if the caller lacks permission, the alias exists, or the key has too many aliases.
    """
    _check(call, alias)
    region = call.region
    if alias in region.aliases:
        arn = key_store.arn_prefix(region.name) + alias
        raise KmsApiError("AlreadyExistsException", f"An alias with the name {arn} already exists")
    _check_limit(call, key_id)
    now_ms = call.service.now_ms
    entry = key_store.entry(region.name, alias)
    return AliasChanged(
        entry=entry, alias=alias, key_id=key_id, changed_at_ms=now_ms, created_at_ms=now_ms, region=region.name
    )


def _check_limit(call: Call, key_id: str) -> None:
    if len(call.region.aliases_of(key_id)) >= ALIASES_MAX:
        raise KmsApiError("LimitExceededException", f"A key can have at most {ALIASES_MAX} aliases")


def update_alias(call: Call) -> Outcome:
    """Handles UpdateAlias: moves an alias to another key of the same type.

    Needs permission for both keys.
    """
    alias = checked(call.get("AliasName", ""))
    known = _known(call, alias)
    before = authorization.allowed(call, call.region.find(known.key_id), call.operation)
    key = authorization.use(call, named=call.get("TargetKeyId", ""))
    if (before.usage, before.spec == "SYMMETRIC_DEFAULT") != (key.usage, key.spec == "SYMMETRIC_DEFAULT"):
        raise KmsApiError("ValidationException", "An alias can only be moved to a key of the same type and usage")
    if key.key_id != known.key_id:
        _check_limit(call, key.key_id)
    changed = AliasChanged(
        entry=known.entry,
        alias=alias,
        key_id=key.key_id,
        changed_at_ms=call.service.now_ms,
        created_at_ms=known.created_at_ms,
        region=call.region.name,
    )
    return Outcome({}, key_store.key_arn(key), (changed,))


def delete_alias(call: Call) -> Outcome:
    """Handles DeleteAlias. The key is not deleted."""
    known = _known(call, checked(call.get("AliasName", "")))
    key = authorization.use(call, named=known.key_id)
    gone = AliasChanged(
        entry=known.entry,
        alias=known.alias,
        key_id="",
        changed_at_ms=call.service.now_ms,
        created_at_ms=known.created_at_ms,
        region=call.region.name,
    )
    return Outcome({}, key_store.key_arn(key), (gone,))


def _check(call: Call, alias: str) -> None:
    authorization.allowed_anywhere(call, key_store.arn_prefix(call.region.name) + alias)


def _known(call: Call, alias: str) -> AliasChanged:
    _check(call, alias)
    found = call.region.aliases.get(alias)
    if found is None:
        raise KmsApiError("NotFoundException", f"Alias {key_store.arn_prefix(call.region.name)}{alias} is not found.")
    return found


def list_aliases(call: Call) -> Outcome:
    """Handles ListAliases, for one key or all keys, sorted by name."""
    arn, of = "", ""
    if call.get("KeyId"):
        key = authorization.use(call)
        arn, of = key_store.key_arn(key), key.key_id
    else:
        authorization.allowed_anywhere(call)
    found = [
        {
            "AliasName": each.alias,
            "AliasArn": key_store.arn_prefix(call.region.name) + each.alias,
            "TargetKeyId": each.key_id,
            "CreationDate": keys.moment(each.created_at_ms),
            "LastUpdatedDate": keys.moment(each.changed_at_ms),
        }
        for each in sorted(
            [*call.region.aliases.values(), *key_store.aws_aliases(call.region.name)], key=lambda each: each.alias
        )
        if not of or each.key_id == of
    ]
    return Outcome(keys.page(call, found, "Aliases", default=50), arn)

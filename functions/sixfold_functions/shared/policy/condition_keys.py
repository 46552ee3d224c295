"""The known condition keys, and how their names are compared.

Names are case-insensitive, as in IAM; values are not. If a policy used a key that no request contains, its condition
would never match, and a Deny would have no effect. Such a policy is therefore rejected when it is stored. AWS's global
keys and `kms:ViaService` are the exception: policies may use all of them, so that existing AWS policies are accepted.
So are the keys of services that Sixfold lacks. Some of these keys never have a value here; see `is_never_set`.

Sources: AWS IAM User Guide, "AWS global condition context keys", "IAM and AWS STS condition context keys"; AWS KMS
Developer Guide, "AWS KMS condition keys".
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

TAG = "aws:PrincipalTag/"
"""Prefix for the tags of the caller."""
ENCRYPTION_CONTEXT = "kms:EncryptionContext:"
"""Prefix for the entries of a request's encryption context."""
REQUEST_TAG = "aws:RequestTag/"
"""Prefix for the tags in a request."""
RESOURCE_TAG = "aws:ResourceTag/"
"""Prefix for the tags of the resource."""
IDENTITY_TAG = "iam:ResourceTag/"
"""Second prefix for the tags of the resource, if it is a user or a role. Other resources of IAM do not have it."""
EVERY_CALL = ("aws:CurrentTime", "aws:EpochTime", "aws:RequestedRegion", "aws:SecureTransport", "aws:SourceIp")
"""Keys that every request has."""
NAMES = (
    *EVERY_CALL,
    "aws:AssumedRoot",
    "aws:CalledVia",
    "aws:CalledViaFirst",
    "aws:CalledViaLast",
    "aws:ChatbotSourceArn",
    "aws:Ec2InstanceSourcePrivateIPv4",
    "aws:Ec2InstanceSourceVpc",
    "aws:FederatedProvider",
    "aws:MultiFactorAuthAge",
    "aws:MultiFactorAuthPresent",
    "aws:PrincipalAccount",
    "aws:PrincipalArn",
    "aws:PrincipalIsAWSService",
    "aws:PrincipalOrgID",
    "aws:PrincipalOrgPaths",
    "aws:PrincipalServiceName",
    "aws:PrincipalServiceNamesList",
    "aws:PrincipalType",
    "aws:Referer",
    "aws:ResourceAccount",
    "aws:ResourceOrgID",
    "aws:ResourceOrgPaths",
    "aws:SourceAccount",
    "aws:SourceArn",
    "aws:SourceIdentity",
    "aws:SourceOrgID",
    "aws:SourceOrgPaths",
    "aws:SourceVpc",
    "aws:SourceVpcArn",
    "aws:SourceVpce",
    "aws:SourceVpceAccount",
    "aws:SourceVpceOrgID",
    "aws:SourceVpceOrgPaths",
    "aws:TagKeys",
    "aws:TokenIssueTime",
    "aws:UserAgent",
    "aws:ViaAWSService",
    "aws:VpcSourceIp",
    "aws:userid",
    "aws:username",
    "codecommit:References",
    "iam:AWSServiceName",
    "iam:AssociatedResourceArn",
    "iam:PassedToService",
    "iam:PermissionsBoundary",
    "iam:PolicyARN",
    "kms:BypassPolicyLockoutSafetyCheck",
    "kms:CallerAccount",
    "kms:DataKeyPairSpec",
    "kms:EncryptionAlgorithm",
    "kms:EncryptionContextKeys",
    "kms:ExpirationModel",
    "kms:GrantConstraintType",
    "kms:GrantIsForAWSResource",
    "kms:GrantOperations",
    "kms:GranteePrincipal",
    "kms:KeyAgreementAlgorithm",
    "kms:KeyOrigin",
    "kms:KeySpec",
    "kms:KeyUsage",
    "kms:MacAlgorithm",
    "kms:MessageType",
    "kms:MultiRegion",
    "kms:MultiRegionKeyType",
    "kms:PolicyName",
    "kms:PrimaryRegion",
    "kms:ReEncryptOnSameKey",
    "kms:ReplicaRegion",
    "kms:RequestAlias",
    "kms:ResourceAliases",
    "kms:RetiringPrincipal",
    "kms:RotationPeriodInDays",
    "kms:ScheduleKeyDeletionPendingWindowInDays",
    "kms:SigningAlgorithm",
    "kms:ValidTo",
    "kms:ViaService",
    "kms:WrappingAlgorithm",
    "kms:WrappingKeySpec",
    "sixfold:Image",
    "sixfold:StatusContext",
    "sts:DurationSeconds",
    "sts:ExternalId",
    "sts:RoleSessionName",
    "sts:SourceIdentity",
    "sts:TransitiveTagKeys",
)
FEDERATION_KEYS = (*EVERY_CALL, "sts:DurationSeconds", "sts:RoleSessionName")
"""Keys that a trust policy for web identities can use, in addition to the token's claims and the role's tags."""
RESOURCE_TAG_FAMILIES = (RESOURCE_TAG, IDENTITY_TAG)
FAMILIES = (TAG, ENCRYPTION_CONTEXT, REQUEST_TAG, *RESOURCE_TAG_FAMILIES)
"""Prefixes that a permission policy can use. A new service adds its own."""


def fold(name: str) -> str:
    """Normalizes the name of a condition key, for comparison."""
    return name.casefold()


_NAMES = {fold(name): name for name in NAMES}
_FEDERATION = {fold(name) for name in FEDERATION_KEYS}
_NEVER_SET = (
    "aws:assumedroot", "aws:calledvia", "aws:chatbot", "aws:ec2instance", "aws:multifactorauth", "aws:principalorg",
    "aws:referer", "aws:resourceorg", "aws:sourceorg", "aws:sourcevpc", "aws:useragent", "aws:vpcsourceip",
    "iam:associatedresourcearn", "iam:awsservicename", "kms:viaservice",
)  # fmt: skip
_IDENTITY_ARN = re.compile(r"arn:aws:iam::\d*:(user|role)/")
_OTHER_SERVICE = re.compile(r"(?!(aws|codecommit|codedeploy|codepipeline|iam|kms|sixfold|sts):)[a-z0-9-]+:[^/].*")
"""A key of a service that has no keys here, such as `s3:prefix`."""


def is_never_set(key: str) -> bool:
    """Returns whether `key` is one of AWS's keys that no request has here."""
    return fold(key).startswith(_NEVER_SET) or _OTHER_SERVICE.fullmatch(fold(key)) is not None


def to_canonical_name(name: str) -> str:
    """Returns a condition key with AWS's upper and lower case, for example `aws:SourceIp` for `aws:sourceip`.

    Returns unknown names unchanged.
    """
    for family in FAMILIES:
        if _is_in_family(fold(name), fold(family)):
            return family + name[len(family) :]
    return _NAMES.get(fold(name), name)


def fold_keys(context: Mapping[str, Sequence[str]]) -> dict[str, tuple[str, ...]]:
    """Returns `context` with its keys in lower case. Merges the values of keys that differ only in case."""
    folded: dict[str, tuple[str, ...]] = {}
    for name, values in context.items():
        folded[fold(name)] = (*folded.get(fold(name), ()), *values)
    return folded


def from_resource_tags(tags: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys for the tags of a resource, with their values."""
    return {f"{RESOURCE_TAG}{name}": (value,) for name, value in tags.items()}


def from_request_tags(tags: Mapping[str, str], removed: Iterable[str] = ()) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys for the tags that a request sets, and for the names of those that it removes."""
    context: dict[str, tuple[str, ...]] = {f"{REQUEST_TAG}{name}": (value,) for name, value in tags.items()}
    if names := (*tags, *removed):
        context["aws:TagKeys"] = names
    return context


def from_identity_tags(tags: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Like `from_resource_tags`, for a resource that is a user or a role."""
    return {f"{family}{name}": (value,) for family in RESOURCE_TAG_FAMILIES for name, value in tags.items()}


def from_tags(resource: str, tags: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Returns the condition keys for the tags of any kind of resource, which its ARN tells."""
    return from_identity_tags(tags) if _IDENTITY_ARN.match(resource) else from_resource_tags(tags)


def find_case_duplicates(names: Iterable[str]) -> tuple[str, str] | None:
    """Returns two names that differ only in case, or None."""
    first_by_folded: dict[str, str] = {}
    for name in names:
        other = first_by_folded.setdefault(fold(name), name)
        if other != name:
            return other, name
    return None


def find_permission_key_problem(key: str) -> str | None:
    """Returns an error message if a permission policy cannot use `key`, otherwise None."""
    name = fold(key)
    if (
        name in _NAMES
        or _OTHER_SERVICE.fullmatch(name)
        or any(_is_in_family(name, fold(family)) for family in FAMILIES)
    ):
        return None
    expected = ", ".join((*NAMES, *(f"{family}NAME" for family in FAMILIES)))
    return f"condition key {key!r} is unknown, and no request would contain it; expected one of {expected}"


def find_trust_key_problem(key: str, issuers: Sequence[str]) -> str | None:
    """Returns an error message if a trust policy cannot use `key`, otherwise None.

    `issuers` are the issuers that the policy trusts, as they appear in condition keys.
    """
    families = (*(f"{issuer}:" for issuer in issuers), *RESOURCE_TAG_FAMILIES)
    if any(_is_in_family(fold(key), fold(family)) for family in families) or fold(key) in _FEDERATION:
        return None
    claims = (f"{issuer}:CLAIM" for issuer in issuers)
    expected = " or ".join([*claims, *FEDERATION_KEYS, *(f"{family}NAME" for family in RESOURCE_TAG_FAMILIES)])
    return f"condition key {key!r} is unknown, and no token would contain it; expected {expected}"


def _is_in_family(name: str, family: str) -> bool:
    return name.startswith(family) and name != family

"""IAM API operations for OIDC providers: issuers whose tokens are accepted. Does no I/O.

A provider that is created here has no stored keys. They are fetched from the issuer when a token is verified
(`sts/jwks_fetcher.py`).
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import IssuerRegistered
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import issuer_arn
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.policy import condition_keys, trust_policy

PROVIDERS_MAX = 100
"""AWS's quota per account."""


def resource(ask: OperationRequest) -> str:
    """Returns the ARN of the OIDC provider that the request names, for the permission check."""
    return str(ask.get("OpenIDConnectProviderArn") or issuer_arn(ask.get("Url", "https://*")))


def create(ask: OperationRequest) -> OperationResult:
    """Handles CreateOpenIDConnectProvider."""
    url = ask.parameters["Url"]
    if url in ask.directory.registrations:
        raise IamApiError("EntityAlreadyExists", f"Provider with url {url} already exists.")
    operation.check_quota(len(ask.directory.registrations) + 1, PROVIDERS_MAX, "OpenIdConnectProvidersPerAccount")
    event = IssuerRegistered(
        entry=f"issuer/{url}",
        url=url,
        audiences=list(dict.fromkeys(ask.get("ClientIDList", ()))),
        jwks="",
        registered_at_ms=ask.now_ms,
        thumbprints=list(ask.get("ThumbprintList", ())),
        tags=operation.merged({}, operation.tags_in(ask)),
    )
    tags = operation.tags_told(event.tags)
    return OperationResult({"OpenIDConnectProviderArn": issuer_arn(url), "Tags": tags or None}, [_checked(event)])


def get(ask: OperationRequest) -> OperationResult:
    """Handles GetOpenIDConnectProvider."""
    event = _find(ask)
    answer: dict[str, Any] = {
        "Url": trust_policy.issuer_key(event.url),
        "ClientIDList": event.audiences,
        "ThumbprintList": event.thumbprints,
        "CreateDate": operation.at(event.registered_at_ms),
        "Tags": operation.tags_told(event.tags),
    }
    return OperationResult(answer)


def list_(ask: OperationRequest) -> OperationResult:
    """Handles ListOpenIDConnectProviders."""
    arns = [{"Arn": issuer_arn(url)} for url in sorted(ask.directory.registrations)]
    return OperationResult({"OpenIDConnectProviderList": arns})


def delete(ask: OperationRequest) -> OperationResult:
    """Handles DeleteOpenIDConnectProvider. No error if the provider does not exist, as in AWS."""
    event = _named(ask)
    return OperationResult(
        changes=[] if event is None else [replace(event, jwks="", audiences=[], tags={}, deleted=True)]
    )


def add_client(ask: OperationRequest) -> OperationResult:
    """Handles AddClientIDToOpenIDConnectProvider. No effect if the client id exists already."""
    event, name = _find(ask), ask.parameters["ClientID"]
    return _audiences(event, [*(each for each in event.audiences if each != name), name])


def remove_client(ask: OperationRequest) -> OperationResult:
    """Handles RemoveClientIDFromOpenIDConnectProvider."""
    event, name = _find(ask), ask.parameters["ClientID"]
    return _audiences(event, [each for each in event.audiences if each != name])


def _audiences(event: IssuerRegistered, audiences: list[str]) -> OperationResult:
    operation.check_quota(len(audiences), directory.AUDIENCES_MAX, "ClientIdsPerOpenIdConnectProvider")
    return OperationResult(changes=[_checked(replace(event, audiences=audiences))])


def update_thumbprints(ask: OperationRequest) -> OperationResult:
    """Handles UpdateOpenIDConnectProviderThumbprint."""
    return OperationResult(changes=[replace(_find(ask), thumbprints=list(ask.parameters["ThumbprintList"]))])


def tag(ask: OperationRequest) -> OperationResult:
    """Handles TagOpenIDConnectProvider."""
    return operation.tag(ask, _find(ask))


def untag(ask: OperationRequest) -> OperationResult:
    """Handles UntagOpenIDConnectProvider."""
    return operation.untag(ask, _find(ask))


def list_tags(ask: OperationRequest) -> OperationResult:
    """Handles ListOpenIDConnectProviderTags."""
    return operation.list_tags(ask, _find(ask))


def _named(ask: OperationRequest) -> IssuerRegistered | None:
    """Returns the provider with exactly the ARN in the request, because the permission is checked for that text."""
    arn = ask.parameters["OpenIDConnectProviderArn"]
    found = ask.directory.registrations.get(trust_policy.url_of(arn))
    return found if found is not None and issuer_arn(found.url) == arn else None


def _find(ask: OperationRequest) -> IssuerRegistered:
    found = _named(ask)
    if found is None:
        raise IamApiError("NoSuchEntity", f"OpenIDConnect Provider not found for arn {resource(ask)}")
    return found


def _tags(ask: OperationRequest) -> dict[str, tuple[str, ...]]:
    found = _named(ask)
    return {} if found is None else condition_keys.of_resource_tags(found.tags)


def _checked(event: IssuerRegistered) -> IssuerRegistered:
    try:
        directory.issuer_of(event)
    except directory.InvalidEntryError as error:
        raise IamApiError("InvalidInput", str(error)) from error
    return event


OPERATIONS = {
    "CreateOpenIDConnectProvider": Operation(create, resource, changes=True),
    "GetOpenIDConnectProvider": Operation(get, resource, context=_tags),
    "ListOpenIDConnectProviders": Operation(list_, lambda _: issuer_arn("https://*")),
    "DeleteOpenIDConnectProvider": Operation(delete, resource, changes=True, context=_tags),
    "AddClientIDToOpenIDConnectProvider": Operation(add_client, resource, changes=True, context=_tags),
    "RemoveClientIDFromOpenIDConnectProvider": Operation(remove_client, resource, changes=True, context=_tags),
    "UpdateOpenIDConnectProviderThumbprint": Operation(update_thumbprints, resource, changes=True, context=_tags),
    "TagOpenIDConnectProvider": Operation(tag, resource, changes=True, context=_tags),
    "UntagOpenIDConnectProvider": Operation(untag, resource, changes=True, context=_tags),
    "ListOpenIDConnectProviderTags": Operation(list_tags, resource, context=_tags),
}

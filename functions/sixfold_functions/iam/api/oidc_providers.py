"""IAM API operations for OIDC providers: issuers whose tokens are accepted. Does no I/O.

A provider that is created here has no stored keys. They are fetched from the issuer when a token is verified
(`sts/jwks_fetcher.py`).
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import IssuerRegistered
from sixfold_functions.iam import directory
from sixfold_functions.iam.api import operation
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import format_issuer_arn
from sixfold_functions.shared.policy import condition_keys, trust_policy

PROVIDERS_MAX = 100
"""AWS's quota per account."""
THUMBPRINTS_MAX = 5


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the OIDC provider that the request names, for the permission check."""
    return str(request.get("OpenIDConnectProviderArn") or format_issuer_arn(request.get("Url", "https://*")))


def create(request: OperationRequest) -> OperationResult:
    """Handles CreateOpenIDConnectProvider."""
    url = request.parameters["Url"]
    thumbprints = _parse_thumbprints(request)
    if request.get("ContextProvider") or request.get("IdentityCenterInstanceArn"):
        raise AwsError("InvalidInput", "There is no IAM Identity Center; remove ContextProvider and its instance")
    audiences = list(dict.fromkeys(request.get("ClientIDList", ())))
    operation.check_quota(len(audiences), directory.AUDIENCES_MAX, "ClientIdsPerOpenIdConnectProvider")
    if url in request.directory.registrations:
        raise AwsError("EntityAlreadyExists", f"Provider with url {url} already exists.")
    operation.check_quota(len(request.directory.registrations) + 1, PROVIDERS_MAX, "OpenIdConnectProvidersPerAccount")
    event = IssuerRegistered(
        entry=f"issuer/{url}",
        url=url,
        audiences=audiences,
        jwks="",
        registered_at_ms=request.now_ms,
        thumbprints=thumbprints,
        tags=operation.add_request_tags(request, {}),
    )
    tags = operation.format_tags(event.tags)
    return OperationResult(
        {"OpenIDConnectProviderArn": format_issuer_arn(url), "Tags": tags or None}, [_validate(event)]
    )


def get(request: OperationRequest) -> OperationResult:
    """Handles GetOpenIDConnectProvider."""
    event = _find(request)
    response: dict[str, Any] = {
        "Url": trust_policy.to_issuer_key(event.url),
        "ClientIDList": event.audiences,
        "ThumbprintList": event.thumbprints,
        "CreateDate": operation.to_datetime(event.registered_at_ms),
        "Tags": operation.format_tags(event.tags),
    }
    return OperationResult(response)


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListOpenIDConnectProviders."""
    arns = [{"Arn": format_issuer_arn(url)} for url in sorted(request.directory.registrations)]
    return OperationResult({"OpenIDConnectProviderList": arns})


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeleteOpenIDConnectProvider. No error if the provider does not exist, as in AWS."""
    event = _lookup(request)
    return OperationResult(
        changes=[] if event is None else [replace(event, jwks="", audiences=[], tags={}, deleted=True)]
    )


def add_client(request: OperationRequest) -> OperationResult:
    """Handles AddClientIDToOpenIDConnectProvider. No effect if the client id exists already."""
    event = _find(request)
    name = request.parameters["ClientID"]
    return _set_audiences(event, [*(audience for audience in event.audiences if audience != name), name])


def remove_client(request: OperationRequest) -> OperationResult:
    """Handles RemoveClientIDFromOpenIDConnectProvider."""
    event = _find(request)
    name = request.parameters["ClientID"]
    return _set_audiences(event, [audience for audience in event.audiences if audience != name])


def _set_audiences(event: IssuerRegistered, audiences: list[str]) -> OperationResult:
    operation.check_quota(len(audiences), directory.AUDIENCES_MAX, "ClientIdsPerOpenIdConnectProvider")
    return OperationResult(changes=[_validate(replace(event, audiences=audiences))])


def update_thumbprints(request: OperationRequest) -> OperationResult:
    """Handles UpdateOpenIDConnectProviderThumbprint."""
    thumbprints = _parse_thumbprints(request)
    return OperationResult(changes=[replace(_find(request), thumbprints=thumbprints)])


def _parse_thumbprints(request: OperationRequest) -> list[str]:
    thumbprints = list(request.get("ThumbprintList", ()))
    if len(thumbprints) > THUMBPRINTS_MAX:
        raise AwsError("InvalidInput", f"There are {len(thumbprints)} thumbprints; the limit is {THUMBPRINTS_MAX}")
    return thumbprints


def _lookup(request: OperationRequest) -> IssuerRegistered | None:
    """Returns the provider with exactly the ARN in the request, because the permission is checked for that text."""
    arn = request.parameters["OpenIDConnectProviderArn"]
    provider = request.directory.registrations.get(trust_policy.to_issuer_url(arn))
    return provider if provider is not None and format_issuer_arn(provider.url) == arn else None


def _find(request: OperationRequest) -> IssuerRegistered:
    provider = _lookup(request)
    if provider is None:
        raise AwsError("NoSuchEntity", f"OpenIDConnect Provider not found for arn {resource(request)}")
    return provider


def _build_tag_keys(request: OperationRequest) -> dict[str, tuple[str, ...]]:
    provider = _lookup(request)
    return {} if provider is None else condition_keys.from_resource_tags(provider.tags)


def _validate(event: IssuerRegistered) -> IssuerRegistered:
    try:
        directory.parse_issuer(event)
    except directory.InvalidEntryError as error:
        raise AwsError("InvalidInput", str(error)) from error
    return event


OPERATIONS = {
    "CreateOpenIDConnectProvider": Operation(create, resource, changes=True),
    "GetOpenIDConnectProvider": Operation(get, resource, context=_build_tag_keys),
    "ListOpenIDConnectProviders": Operation(list_, lambda _: format_issuer_arn("https://*")),
    "DeleteOpenIDConnectProvider": Operation(delete, resource, changes=True, context=_build_tag_keys),
    "AddClientIDToOpenIDConnectProvider": Operation(add_client, resource, changes=True, context=_build_tag_keys),
    "RemoveClientIDFromOpenIDConnectProvider": Operation(
        remove_client, resource, changes=True, context=_build_tag_keys
    ),
    "UpdateOpenIDConnectProviderThumbprint": Operation(
        update_thumbprints, resource, changes=True, context=_build_tag_keys
    ),
    **operation.build_tag_operations("OpenIDConnectProvider", _find, resource, _build_tag_keys),
}

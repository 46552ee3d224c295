"""What the operations of Lambda's API need of a request and of a function.

There are two implementations of each. Those here (`routes.py`, `api.py`) serve the gateway's own functions to the
operator. The capability `serverless` adds the functions of its catalog, IAM's policies and the audit trail.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from sixfold.aws_lambda.invoke import Outcome
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.process import Process
from sixfold_events.types.aws_lambda import FunctionInvocationRequested
from sixfold_functions.aws_lambda.reference import Reference, parse_reference
from sixfold_functions.shared.aws import paging

Result = Mapping[str, Any]
"""The members of a response, with times in Unix seconds. Members that are None are omitted."""

PAGE_SIZE = 50
"""Lambda returns at most this number of functions, versions or aliases in a page."""


class FunctionResource(Protocol):
    """A function of Lambda's API. An empty qualifier stands for `$LATEST`."""

    name: str
    tags: Mapping[str, str]
    is_hosted: bool
    """Whether the host of released functions runs it."""
    is_handler: bool
    """Whether it is a `handler(event, context)`, which an event source mapping can call."""

    def list_versions(self) -> Sequence[str]:
        """Returns `$LATEST` and the numbers of its versions."""

    def has_qualifier(self, qualifier: str) -> bool:
        """Returns whether it has this version or alias."""

    async def describe(self, qualifier: str) -> Result:
        """Returns Lambda's `FunctionConfiguration`."""

    async def describe_details(self, qualifier: str) -> Result:
        """Returns the other members of the response of GetFunction."""

    async def check(self, invocation: FunctionInvocationRequested) -> None:
        """Raises PayloadError, NotInvocableError or AwsError if `invoke` would reject the call."""

    async def invoke(self, invocation: FunctionInvocationRequested) -> Outcome:
        """Calls the function. Raises the errors of `check`."""


class Request(Protocol):
    """One call of Lambda's API."""

    process: Process
    call: Call
    parameters: Mapping[str, Any]

    async def authorize(
        self,
        resource: str,
        *,
        action: str = "",
        tags: Mapping[str, str] = ...,
        context: Mapping[str, tuple[str, ...]] | None = None,
    ) -> None:
        """Raises AwsError unless the caller may perform `action`, by default the operation, on `resource`."""

    async def authorize_tags(self, resource: str) -> dict[str, str]:
        """Returns the request's tags for the new `resource`. Raises AwsError if they are invalid or not allowed."""

    async def record(self, *, resource: str = "") -> None:
        """Writes the call to the audit trail, if there is one. Call it before a change."""

    def find_function(self, name: str) -> FunctionResource | None:
        """Returns the function `name`; None if it does not exist. Checks no permission."""

    def list_functions(self) -> Iterable[FunctionResource]:
        """Returns all functions."""


def function_not_found_error(reference: Reference, region: str = "") -> AwsError:
    """The error for an unknown function, version or alias."""
    return AwsError("ResourceNotFoundException", f"Function not found: {reference.format_arn(region)}")


def get_reference(request: Request) -> Reference:
    """Returns what the parameters FunctionName and Qualifier name. Raises AwsError."""
    return parse_reference(request.parameters["FunctionName"], request.parameters.get("Qualifier", ""))


async def authorize_function(request: Request, reference: Reference, *, action: str = "") -> FunctionResource:
    """Returns a function if the caller may perform `action` on it, and it has the qualifier. Raises AwsError."""
    function = request.find_function(reference.name)
    await request.authorize(reference.format_arn(), action=action, tags=function.tags if function else {})
    if function is None or not function.has_qualifier(reference.qualifier):
        raise function_not_found_error(reference, request.call.region)
    return function


def select_page[T](request: Request, items: Mapping[str, T], size_max: int = PAGE_SIZE) -> tuple[list[T], str | None]:
    """Returns the page that Marker and MaxItems select, and the next marker. `items` has the values by sort key."""
    page = paging.select_page(
        items.items(),
        token=request.parameters.get("Marker"),
        size=min(request.parameters.get("MaxItems", size_max), size_max),
        scope=request.call.operation,
        invalid_token=AwsError("InvalidParameterValueException", "Marker is invalid; pass the last page's NextMarker"),
    )
    return page.items, page.next_token

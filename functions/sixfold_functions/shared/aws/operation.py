"""An operation of an AWS API, and the request that it gets."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Concatenate

from sixfold.files import system_file
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.network.tls import settings as tls_settings
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws import paging
from sixfold_functions.shared.catalog import Change, Entries, Store

if TYPE_CHECKING:
    from sixfold.gateway import Gateway


PAGE_SIZE = 100

Result = Mapping[str, Any]
"""The members of a response, with times in Unix seconds. The frame removes those that AWS's model does not have."""


class Access(enum.Enum):
    """Whether an operation writes, and whether it needs the catalog's lock."""

    READ = enum.auto()
    """Changes nothing. The call is audited only if it is denied."""
    WRITE = enum.auto()
    """Changes something that has its own concurrency control, such as a git ref. Every call is audited."""
    LOCKED_WRITE = enum.auto()
    """Reads and then changes the catalog, so it holds the catalog's lock. Every call is audited."""


@dataclass(frozen=True)
class Operation[R]:
    """An entry in an API's table of operations."""

    run: Callable[[R], Awaitable[Result]]
    access: Access
    catalog_age_s_max: float = 0.0
    """Maximum age of the cached catalog. Only for a read that clients poll."""
    local_parameters: tuple[str, ...] = ()
    """Parameters that AWS's model lacks. Only a command or a panel can pass them, and the operation validates them."""


@dataclass(frozen=True)
class LocalOperation[R, **P, T]:
    """An operation that AWS's API lacks. Only commands call it, with `frame.call_local`; no gateway serves it."""

    name: str
    """The action in the audit record."""
    run: Callable[Concatenate[R, P], Awaitable[T]]
    access: Access
    secrets: tuple[str, ...]
    """The parameters that the audit record omits."""


def local_operation[R, **P, T](
    name: str, access: Access, *, secrets: tuple[str, ...] = ()
) -> Callable[[Callable[Concatenate[R, P], Awaitable[T]]], LocalOperation[R, P, T]]:
    """Declares a `LocalOperation`. The function takes the request and keyword-only parameters.

    It rejects a call with AwsError or UsageError, and calls `request.commit` before it changes anything.
    """
    return lambda run: LocalOperation(name, run, access, secrets)


@dataclass(frozen=True)
class ApiContext[D: Entries]:
    """What all calls of one API in one process share."""

    process: Process
    store: Store[D]
    recorder: iam.CallRecorder
    gateway: Gateway | None
    """None for a call that a command makes in its own process."""


class ApiRequest[D: Entries](iam.ApiCall):
    """One call of an API, with its caller and the service's catalog. Each service adds its lookups in a subclass.

    An operation must call `authorize` before it reveals anything, and `commit` or `record` before it changes anything.
    """

    def __init__(self, context: ApiContext[D], call: Call, catalog: D) -> None:
        super().__init__(context.process, call, context.recorder)
        self.catalog = catalog
        self.gateway = context.gateway
        self.audit_details: dict[str, str] = {}
        """Values for the audit record, in addition to the call's parameters. A rejected call records them too."""
        self._store = context.store

    @property
    def gateway_url(self) -> str:
        """The gateway's address, for URLs in a response. Empty if no gateway has ever been started."""
        if self.gateway is not None:
            return self.gateway.url
        return tls_settings.get_public_url() or system_file.read_gateway_url(self.process.data_dir) or ""

    async def record(
        self, rejection: AwsError | None = None, details: Mapping[str, str] | None = None, resource: str = ""
    ) -> None:
        """Writes this call to the audit trail with `audit_details` and `details`. See `ApiCall.record`."""
        await super().record(rejection, {**self.audit_details, **(details or {})}, resource)

    async def commit(self, *changes: Change, **details: str) -> None:
        """Writes this call to the audit trail, and then stores `changes`. So every change has an audit record.

        `details` has additional values for that record.
        """
        await self.record(details=details)
        await self._store.write(self.process, *changes)

    async def check_rename(self, arns: Mapping[str, str]) -> None:
        """Raises AwsError if a rename would end a Deny. `arns` has the new ARNs by the old ones."""
        iam.check_rename(await iam.load_directory(self.process), self.session, iam.Rename(arns))

    def build_page[T](
        self,
        member: str,
        items: paging.Items[T],
        *,
        size: int = PAGE_SIZE,
        cursor: str = "nextToken",
        code: str = "InvalidNextTokenException",
    ) -> Result:
        """Returns a response with one page of `items` in the list `member`.

        The parameter named `cursor` selects the page. Raises AwsError with `code` if it is invalid.
        """
        page = paging.select_page(
            items,
            token=self.parameters.get(cursor),
            size=size,
            scope=self.call.operation,
            invalid_token=AwsError(code, f"The {cursor} is not valid; pass the one of the previous page"),
        )
        return {member: page.items, cursor: page.next_token}

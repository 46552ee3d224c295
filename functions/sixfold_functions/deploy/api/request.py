"""What an operation works with: one call with its caller, the catalog, permission checks, pages, and the audit trail.

Source of actions and ARNs: AWS Service Authorization Reference, "AWS CodeDeploy".
"""

from __future__ import annotations

import asyncio
import base64
import json
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from sixfold.gateway.aws import account
from sixfold.gateway.aws.service import AwsError, Call
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.catalog import Catalog, Document
from sixfold_functions.iam import client as iam

T = TypeVar("T")
Result = Mapping[str, Any]
"""Members of an answer, with times in Unix seconds. Those that AWS's model does not have are left out later."""

SOURCE = "/gateway/deploy"
PAGE = 100
BATCH_MAX = 100
DOCUMENT_BYTES_MAX = 32 * 1024
"""Maximum size as JSON of what a call stores."""
SHOWN_CHARS_MAX = 200
"""Maximum length of a caller's text in an error message."""


def arn_of(kind: str, name: str) -> str:
    """Returns the ARN of a CodeDeploy resource for policies.

    Its region is always the system's. All regions have the same resources here, so a caller could otherwise avoid a
    Deny by signing for another region.
    """
    return f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:{kind}:{name}"


class Locks:
    """Keeps concurrent calls from changing what another one has just checked. Take `catalog.changing` first."""

    def __init__(self) -> None:
        self._groups: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    def group(self, group_id: str) -> asyncio.Lock:
        """Returns the lock that a call holds while it creates a deployment in a group, or renames or deletes it."""
        return self._groups.setdefault(group_id, asyncio.Lock())


class Request:
    """One call. An operation calls `allow` before it reveals anything, and `commit` before it changes anything."""

    def __init__(
        self, process: Process, call: Call, session: iam.Session, known: Catalog, locks: Locks, recorder: iam.Recorder
    ) -> None:
        self.process = process
        self.call = call
        self.given = call.parameters
        self.session = session
        self.known = known
        self.locks = locks
        self.now_s = round(process.clock.now(), 3)
        self._recorder = recorder
        self._recorded = False

    # Permissions.

    async def allow(
        self,
        resource: str,
        *,
        action: str = "",
        tags: Iterable[Mapping[str, str]] = (),
        context: Mapping[str, tuple[str, ...]] | None = None,
    ) -> None:
        """Raises AwsError unless the caller may do `action`, by default the operation, on a resource with `tags`."""
        if self.session.kind == iam.ROOT:
            return
        action = action or f"{self.call.service}:{self.call.operation}"
        wanted = self.given.get("tags") or self.given.get("Tags") or ()
        keys = (*(each.get("Key", "") for each in wanted), *self.given.get("TagKeys", ()))
        seen = {
            **{f"aws:ResourceTag/{each['Key']}": (each.get("Value", ""),) for each in tags},
            **{f"aws:RequestTag/{each.get('Key', '')}": (each.get("Value", ""),) for each in wanted},
            **({"aws:TagKeys": keys} if keys else {}),
            **(context or {}),
        }
        for age_s_max in (iam.FRESH_S, 0.0):  # a permission that was just given counts at once
            verdict = iam.permits(await self.directory(age_s_max), self.session, action, resource, seen, self.now_s)
            if verdict.allowed:
                return
        raise AwsError(
            "AccessDeniedException",
            f"User: {iam.session_arn(self.session)} is not authorized to perform: {action} on resource: "
            f"{resource[: 2 * SHOWN_CHARS_MAX]} {verdict.refusal(action)}",
        )

    async def directory(self, age_s_max: float = 0.0) -> iam.Directory:
        """Returns IAM's users, roles and policies."""
        opened = await self.process.resources.get(iam.open_directory)
        return await opened.current(age_s_max=age_s_max)

    async def allow_application(self, name: str, *, action: str = "") -> Document | None:
        """Checks the permission for an application, and returns the application if it exists."""
        found = self.known.application(name)
        await self.allow(arn_of("application", name), action=action, tags=(found or {}).get("tags", ()))
        return found

    async def allow_group(self, application: str, name: str, *, action: str = "") -> Document | None:
        """Checks the permission for a deployment group, and returns the group if it exists."""
        found = self.known.group(application, name)
        arn = arn_of("deploymentgroup", f"{application}/{name}")
        await self.allow(arn, action=action, tags=(found or {}).get("tags", ()))
        return found

    # The catalog.

    def application(self, name: str) -> Document:
        """Returns an application. Raises AwsError if there is none."""
        found = self.known.application(name)
        if found is None:
            raise AwsError("ApplicationDoesNotExistException", f"No application found for name: {name}")
        return found

    def group(self, application: str, name: str) -> Document:
        """Returns a deployment group. Raises AwsError if there is none."""
        self.application(application)
        found = self.known.group(application, name)
        if found is None:
            raise AwsError("DeploymentGroupDoesNotExistException", f"No Deployment Group found for name: {name}")
        return found

    def groups_of(self, application: Document) -> list[Document]:
        """Returns the deployment groups of an application."""
        wanted = application["applicationId"]
        return [each for each in self.known.all("group").values() if each["applicationId"] == wanted]

    async def commit(self, *changes: catalog.Change, **noted: str) -> None:
        """Records the call with `noted` in the audit trail, then stores `changes`. So no change lacks its record."""
        for _, _, document in changes:
            encoded(document)
        await self.record(noted=noted)
        if changes:
            await catalog.write(self.process, *changes)

    async def record(self, refusal: AwsError | None = None, noted: Mapping[str, str] | None = None) -> None:
        """Adds the call to the audit trail unless it is there. Raises AwsError if that fails."""
        if self._recorded:
            return
        self._recorded = True
        parameters = {
            name: value if isinstance(value, str) else json.dumps(value, default=str)
            for name, value in {**self.given, **(noted or {})}.items()
            if not name.lower().endswith("description")
        }
        error = None if refusal is None else iam.IamApiError(refusal.code, refusal.message)
        try:
            await self._recorder.of_session(self.call, self.session, refusal=error, parameters=parameters)
        except iam.IamApiError as failure:
            raise AwsError(failure.code, failure.message) from failure

    # Lists.

    def batch(self, member: str, limit: int = BATCH_MAX, code: str = "BatchLimitExceededException") -> list[str]:
        """Returns the names in a member without repetitions. Raises AwsError if there are too many."""
        if len(self.given[member]) > limit:
            raise AwsError(code, f"BatchGet size limit is {limit}")
        return list(dict.fromkeys(self.given[member]))

    def page(
        self,
        member: str,
        items: Iterable[tuple[str, T]],
        *,
        size: int = PAGE,
        cursor: str = "nextToken",
        code: str = "InvalidNextTokenException",
    ) -> Result:
        """Returns the wanted page of `items`, which are (unique sort key, value), as the answer's `member`.

        A token has the last key of its page, so that changes between two pages neither repeat nor hide other items.
        """
        prefix, after = f"{self.call.operation}/", None
        if given := self.given.get(cursor):
            try:
                text = base64.urlsafe_b64decode(given).decode()
            except ValueError:
                text = ""
            if not text.startswith(prefix):
                raise AwsError(code, f"The {cursor} is not valid; pass the one of the previous page")
            after = text.removeprefix(prefix)
        rest = sorted((each for each in items if after is None or each[0] > after), key=lambda each: each[0])
        more = base64.urlsafe_b64encode((prefix + rest[size - 1][0]).encode()).decode() if len(rest) > size else None
        return {member: [value for _, value in rest[:size]], cursor: more}

    def page_of_names(self, member: str, names: Iterable[str]) -> Result:
        """Returns the wanted page of `names`, in alphabetical order."""
        return self.page(member, ((name, name) for name in names))


Operation = Callable[[Request], Awaitable[Result]]


def encoded(document: object) -> str:
    """Returns a document as JSON, the same text for equal ones. Raises AwsError if it is too large to store."""
    text = json.dumps(document, separators=(",", ":"), sort_keys=True)
    if len(text) > DOCUMENT_BYTES_MAX:
        raise AwsError(
            "InvalidInputException", f"The settings take {len(text)} bytes; the limit is {DOCUMENT_BYTES_MAX}"
        )
    return text


def at_most(items: Sequence[object] | Mapping[str, object], limit: int, what: str, code: str) -> None:
    """Raises AwsError with `code` if there are more than `limit` items."""
    if len(items) > limit:
        raise AwsError(code, f"There would be {len(items)} {what}; the limit is {limit}")


def unsupported(what: str, advice: str, code: str = "InvalidInputException") -> AwsError:
    """Returns the error for a setting that AWS has and Sixfold does not."""
    return AwsError(code, f"Sixfold does not support {what}; {advice}")

"""Helps services such as Git and Pipelines to handle a call of their AWS API.

It identifies the caller, checks permissions, records the call in the audit trail, and splits results into pages.
"""

from __future__ import annotations

import base64
import json
import uuid
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from sixfold.gateway.aws.service import AwsError, Call
from sixfold.process import Process
from sixfold_functions.iam.authorization import permits, session_arn
from sixfold_functions.iam.call_log import Recorder, caller_of
from sixfold_functions.iam.directory import FRESH_S, Directory, open_directory
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.sts.sessions import ROOT

if TYPE_CHECKING:
    from starlette.requests import Request

T = TypeVar("T")
Tags = Mapping[str, str] | Iterable[Mapping[str, str]]
"""Tags in one of AWS's forms: a map, or a list with `Key` and `Value` or with `key` and `value`."""
PAGE = 100
_RESOURCE_CHARS_MAX = 400


class ApiCall:
    """Checks the permissions of one AWS API call, and records the call in the audit trail.

    A handler must call `allow` before it returns any data, and `record` before it changes anything.
    """

    def __init__(self, process: Process, call: Call, recorder: Recorder) -> None:
        """Identifies the caller. Raises AwsError if its credential cannot be used for AWS APIs."""
        self.process = process
        self.call = call
        self.given = call.parameters
        self.now_s = round(process.clock.now(), 3)
        self.session = caller_of(call, int(self.now_s))
        self._recorder = recorder
        self._recorded = False

    @staticmethod
    def of_route(request: Request, service: str, operation: str, **given: str) -> Call:
        """Converts an authenticated HTTP request that is not part of an AWS API to a Call.

        Policies and the audit trail then treat it like an AWS operation.
        """
        from sixfold.gateway.aws.endpoint import is_by_tls  # only a gateway has loaded it

        scope, address = request.scope, request.client.host if request.client else ""
        caller = (scope["principal"], address, "", scope.get("aws_region", ""), is_by_tls(scope))
        return Call(str(uuid.uuid4()), service, operation, given, *caller)

    async def allow(
        self, resource: str, *, action: str = "", tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> None:
        """Raises AwsError unless the caller may perform `action` on `resource`, which has `tags`.

        The default action is the operation that was called.
        """
        if self.session.kind == ROOT:
            return
        action = action or f"{self.call.service}:{self.call.operation}"
        wanted = _as_map(self.given.get("tags") or self.given.get("Tags") or ())
        keys = (*wanted, *self.given.get("TagKeys", ()), *self.given.get("tagKeys", ()))
        seen = {
            **{f"aws:ResourceTag/{key}": (value,) for key, value in _as_map(tags).items()},
            **{f"aws:RequestTag/{key}": (value,) for key, value in wanted.items()},
            **({"aws:TagKeys": keys} if keys else {}),
            **(context or {}),
        }
        for age_s_max in (FRESH_S, 0.0):  # a permission that was just given counts at once
            verdict = permits(await self.directory(age_s_max), self.session, action, resource, seen, self.now_s)
            if verdict.allowed:
                return
        raise AwsError(
            "AccessDeniedException",
            f"User: {session_arn(self.session)} is not authorized to perform: {action} on resource: "
            f"{resource[:_RESOURCE_CHARS_MAX]} {verdict.refusal(action)}",
        )

    async def directory(self, age_s_max: float = 0.0) -> Directory:
        """Returns IAM's users, roles and policies."""
        opened = await self.process.resources.get(open_directory)
        return await opened.current(age_s_max=age_s_max)

    def is_recorded(self, member: str) -> bool:
        """Returns whether the parameter `member` is written to the audit trail.

        Subclasses override this to omit parameters with user content or secrets.
        """
        return not member.lower().endswith("description")

    async def record(self, refusal: AwsError | None = None, noted: Mapping[str, str] | None = None) -> None:
        """Writes this API call to the audit trail, at most once. Raises AwsError if that fails.

        `refusal` is the error if the call was rejected. `noted` has values to record in addition to the parameters.
        """
        if self._recorded:
            return
        self._recorded = True
        parameters = {
            name: value if isinstance(value, str) else json.dumps(value, default=str)
            for name, value in {**self.given, **(noted or {})}.items()
            if self.is_recorded(name)
        }
        error = None if refusal is None else IamApiError(refusal.code, refusal.message)
        try:
            await self._recorder.of_session(self.call, self.session, refusal=error, parameters=parameters)
        except IamApiError as failure:
            raise AwsError(failure.code, failure.message) from failure

    def page(
        self,
        member: str,
        items: Iterable[tuple[str, T]],
        *,
        size: int = PAGE,
        cursor: str = "nextToken",
        code: str = "InvalidNextTokenException",
    ) -> Mapping[str, Any]:
        """Returns one page of `items` as a response in which the list has the name `member`.

        Each item is (unique sort key, value). The request parameter named `cursor` selects the page. It contains the
        last sort key of the previous page, so changes between two requests neither repeat nor hide other items. Raises
        AwsError with `code` if that parameter is invalid.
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


def _as_map(tags: Tags) -> Mapping[str, str]:
    if isinstance(tags, Mapping):
        return tags
    return {each.get("Key", each.get("key", "")): each.get("Value", each.get("value", "")) for each in tags}

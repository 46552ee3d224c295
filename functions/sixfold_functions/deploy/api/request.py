"""The `Request` that each operation gets: the call and its caller, the catalog, permission checks, paging and auditing.

Source of actions and ARNs: AWS Service Authorization Reference, "AWS CodeDeploy".
"""

from __future__ import annotations

import contextlib
import json
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from sixfold.files.lock import FileLock
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.catalog import Catalog
from sixfold_functions.deploy.entries import Application, Group
from sixfold_functions.shared.aws.operation import ApiRequest, Result

SOURCE = "/gateway/deploy"
BATCH_MAX = 100
DOCUMENT_BYTES_MAX = 32 * 1024
"""Maximum size as JSON of what a call stores."""
ECHO_CHARS_MAX = 200
"""Maximum length of a caller's text in an error message."""


def build_arn(kind: str, name: str) -> str:
    """Returns the ARN of a CodeDeploy resource, for a permission check.

    All regions share the same resources, so a policy can name it with any region (`policy/arns.py`).
    """
    return f"arn:aws:codedeploy:{account.REGION}:{account.ACCOUNT}:{kind}:{name}"


class Locks:
    """One lock per deployment group, so that calls that deploy to, rename or delete the group run one at a time.

    The locks are files, because commands make such calls in their own processes. A call that also needs the catalog's
    lock must take that one first.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._groups: weakref.WeakValueDictionary[str, FileLock] = weakref.WeakValueDictionary()

    def lock_group(self, group_id: str) -> contextlib.AbstractAsyncContextManager[None]:
        """Returns the lock that API calls hold to create a deployment in a group, or to rename or delete the group."""
        path = self._process.data_dir / "deploy.locks" / f"{group_id}.lock"
        lock = self._groups.setdefault(group_id, FileLock(path))
        return lock.hold(self._process.clock)


class Request(ApiRequest[Catalog]):
    """One call of the CodeDeploy API, with the stored resources and the permission checks that it needs."""

    # Permissions.

    async def authorize_application(self, name: str, *, action: str = "") -> Application | None:
        """Checks the caller's permission for an application. Returns the application; None if it does not exist."""
        application = self.catalog.find_application(name)
        await self.authorize(
            build_arn("application", name), action=action, tags=application.tags if application else {}
        )
        return application

    async def authorize_group(
        self, application: str, name: str, *, action: str = "", shown_as: str = ""
    ) -> Group | None:
        """Checks the caller's permission for the deployment group `name`. Returns the group, or None if missing."""
        group = self.catalog.find_group(application, name)
        arn = build_arn("deploymentgroup", f"{application}/{name}")
        await self.authorize(arn, action=action, tags=group.tags if group else {}, shown_as=shown_as)
        return group

    async def load_application(self) -> Application:
        """Checks the caller's permission for the application in `applicationName`, and returns it. Raises AwsError."""
        await self.authorize_application(self.parameters["applicationName"])
        return self.require_application(self.parameters["applicationName"])

    async def load_group(self, name: str) -> Group:
        """Checks the caller's permission for a group of that application, and returns it. Raises AwsError."""
        await self.authorize_group(self.parameters["applicationName"], name)
        return self.require_group(self.parameters["applicationName"], name)

    # The catalog.

    def require_application(self, name: str) -> Application:
        """Returns an application. Raises AwsError if there is none."""
        application = self.catalog.find_application(name)
        if application is None:
            raise AwsError("ApplicationDoesNotExistException", f"No application found for name: {name}")
        return application

    def require_group(self, application: str, name: str) -> Group:
        """Returns a deployment group. Raises AwsError if there is none."""
        self.require_application(application)
        group = self.catalog.find_group(application, name)
        if group is None:
            raise AwsError("DeploymentGroupDoesNotExistException", f"No Deployment Group found for name: {name}")
        return group

    def list_groups(self, application: Application) -> list[Group]:
        """Returns the deployment groups of an application."""
        return [group for group in self.catalog.groups.values() if group.application_id == application.id]

    async def commit(self, *changes: catalog.Change, **details: str) -> None:
        """Checks the sizes of the entries, and then records the call and stores `changes`."""
        for change in changes:
            to_json(change.entry)
        await super().commit(*changes, **details)

    # Lists.

    def parse_batch(self, member: str, limit: int = BATCH_MAX, code: str = "BatchLimitExceededException") -> list[str]:
        """Returns the list of names in the API request's field `member`, without duplicates.

        Raises AwsError with the error code `code` if the list has more than `limit` names.
        """
        if len(self.parameters[member]) > limit:
            raise AwsError(code, f"BatchGet size limit is {limit}")
        return list(dict.fromkeys(self.parameters[member]))

    def paginate_names(self, member: str, names: Iterable[str]) -> Result:
        """Sorts `names` alphabetically. Returns a response with the requested page of them in the field `member`."""
        return self.build_page(member, ((name, name) for name in names))


def to_members(entry: msgspec.Struct) -> dict[str, Any]:
    """Returns the members of an entry under AWS's names, for a response."""
    members: dict[str, Any] = msgspec.to_builtins(entry)
    return members


def to_settings(group: Group) -> dict[str, Any]:
    """Returns the members of a group for a response. Omits empty structures, which Terraform takes for settings."""
    return {member: value for member, value in to_members(group).items() if value != {}}


def to_json(document: object) -> str:
    """Returns a document as canonical JSON. Raises AwsError if it is too large to store."""
    text = json.dumps(msgspec.to_builtins(document), separators=(",", ":"), sort_keys=True)
    if len(text) > DOCUMENT_BYTES_MAX:
        raise AwsError(
            "InvalidInputException", f"The settings take {len(text)} bytes; the limit is {DOCUMENT_BYTES_MAX}"
        )
    return text


def check_limit(items: Sequence[object] | Mapping[str, object], limit: int, noun: str, code: str) -> None:
    """Raises AwsError with `code` if there are more than `limit` items."""
    if len(items) > limit:
        raise AwsError(code, f"There would be {len(items)} {noun}; the limit is {limit}")


def unsupported_error(feature: str, advice: str, code: str = "InvalidInputException") -> AwsError:
    """Returns the error for a setting that AWS has and Sixfold does not."""
    return AwsError(code, f"Sixfold does not support {feature}; {advice}")

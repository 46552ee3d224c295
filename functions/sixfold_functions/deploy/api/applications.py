"""The operations of CodeDeploy's API that manage applications."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api import groups, revisions, tags
from sixfold_functions.deploy.api.request import Operation, Request, Result, arn_of

APPLICATIONS_MAX = 1000


async def _create(request: Request) -> Result:
    name = request.given["applicationName"]
    if await request.allow_application(name):
        raise AwsError("ApplicationAlreadyExistsException", f"{name} already exists.")
    if len(request.known.all("application")) >= APPLICATIONS_MAX:
        raise AwsError("ApplicationLimitExceededException", f"There are {APPLICATIONS_MAX} applications; delete one")
    new = catalog.new_application(
        name, str(uuid.uuid4()), request.now_s, request.given.get("computePlatform", "Server")
    )
    new["tags"] = await tags.of_new_resource(request, arn_of("application", name))
    await request.commit(("application", new["applicationId"], new))
    return new


async def _get(request: Request) -> Result:
    name = request.given["applicationName"]
    await request.allow_application(name)
    return {"application": _info(request.application(name))}


async def _get_many(request: Request) -> Result:
    found = [await request.allow_application(name) for name in request.batch("applicationNames")]
    return {"applicationsInfo": [_info(each) for each in found if each]}


def _info(application: catalog.Document) -> Result:
    return {**application, "linkedToGitHub": False}


async def _list(request: Request) -> Result:
    await request.allow(arn_of("application", "*"))
    found = request.known.all("application").values()
    return request.page_of_names("applications", (each["applicationName"] for each in found))


async def _rename(request: Request) -> Result:
    name = request.given["applicationName"]
    await request.allow_application(name)
    application, new = request.application(name), request.given.get("newApplicationName", name)
    if new != name and await request.allow_application(new):
        message = f"The application name: {new} you want to update to already exist"
        raise AwsError("ApplicationAlreadyExistsException", message)
    async with groups.locked(request, request.groups_of(application)):
        await request.commit(("application", application["applicationId"], {**application, "applicationName": new}))
    return {}


async def _delete(request: Request) -> Result:
    application = await request.allow_application(request.given["applicationName"])
    if application is None:
        await request.commit()
        return {}
    gone: list[catalog.Change] = [("revision", key, None) for key in revisions.of(request, application)]
    gone.append(("application", application["applicationId"], None))
    await groups.delete(request, request.groups_of(application), *gone)
    return {}


async def _delete_by_external_id(request: Request) -> Result:
    """Deletes nothing. Only CloudFormation gives resources an external id, so no resource here has one."""
    await request.allow("*")
    await request.commit()
    return {}


OPERATIONS: Mapping[str, Operation] = {
    "CreateApplication": _create,
    "GetApplication": _get,
    "BatchGetApplications": _get_many,
    "ListApplications": _list,
    "UpdateApplication": _rename,
    "DeleteApplication": _delete,
    "DeleteResourcesByExternalId": _delete_by_external_id,
}

"""The operations of CodeDeploy's API that manage applications."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api import groups, revisions, tags
from sixfold_functions.deploy.api.request import Request, build_arn, to_members
from sixfold_functions.deploy.entries import Application
from sixfold_functions.shared.aws.operation import Access, Operation, Result

APPLICATIONS_MAX = 1000


async def _create(request: Request) -> Result:
    name = request.parameters["applicationName"]
    if await request.authorize_application(name):
        raise AwsError("ApplicationAlreadyExistsException", f"{name} already exists.")
    check_application_limit(request)
    application = catalog.new_application(
        name, str(uuid.uuid4()), request.now_s, request.parameters.get("computePlatform", "Server")
    )
    application = replace(application, tags=await tags.authorize_new_tags(request, build_arn("application", name)))
    await request.commit(catalog.APPLICATIONS.put(application.id, application))
    return {"applicationId": application.id}


def check_application_limit(request: Request) -> None:
    """Raises AwsError if no more applications can be created."""
    if len(request.catalog.applications) >= APPLICATIONS_MAX:
        raise AwsError("ApplicationLimitExceededException", f"There are {APPLICATIONS_MAX} applications; delete one")


async def _get(request: Request) -> Result:
    return {"application": _to_info(await request.load_application())}


async def _get_many(request: Request) -> Result:
    applications = [await request.authorize_application(name) for name in request.parse_batch("applicationNames")]
    return {"applicationsInfo": [_to_info(application) for application in applications if application]}


def _to_info(application: Application) -> Result:
    return {**to_members(application), "linkedToGitHub": False}


async def _list(request: Request) -> Result:
    await request.authorize(build_arn("application", "*"))
    applications = request.catalog.applications.values()
    return request.paginate_names("applications", (application.name for application in applications))


async def _rename(request: Request) -> Result:
    name = request.parameters["applicationName"]
    application = await request.load_application()
    new_name = request.parameters.get("newApplicationName", name)
    if new_name != name and await request.authorize_application(new_name):
        message = f"The application name: {new_name} you want to update to already exist"
        raise AwsError("ApplicationAlreadyExistsException", message)
    arns = {build_arn("application", name): build_arn("application", new_name)}
    for group in request.list_groups(application):
        old_arn = build_arn("deploymentgroup", f"{name}/{group.name}")
        arns[old_arn] = build_arn("deploymentgroup", f"{new_name}/{group.name}")
    await request.check_rename(arns)
    async with groups.lock(request, request.list_groups(application)):
        await request.commit(catalog.APPLICATIONS.put(application.id, replace(application, name=new_name)))
    return {}


async def _delete(request: Request) -> Result:
    application = await request.authorize_application(request.parameters["applicationName"])
    if application is None:
        await request.commit()
        return {}
    deletions = [catalog.REVISIONS.delete(key) for key in revisions.list_revisions(request, application)]
    deletions.append(catalog.APPLICATIONS.delete(application.id))
    await groups.delete(request, request.list_groups(application), *deletions)
    return {}


async def _delete_by_external_id(request: Request) -> Result:
    """Deletes nothing. Only CloudFormation gives resources an external id, so no resource here has one."""
    await request.authorize("*")
    await request.commit()
    return {}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "CreateApplication": Operation(_create, Access.LOCKED_WRITE),
    "GetApplication": Operation(_get, Access.READ),
    "BatchGetApplications": Operation(_get_many, Access.READ),
    "ListApplications": Operation(_list, Access.READ),
    "UpdateApplication": Operation(_rename, Access.LOCKED_WRITE),
    "DeleteApplication": Operation(_delete, Access.LOCKED_WRITE),
    "DeleteResourcesByExternalId": Operation(_delete_by_external_id, Access.LOCKED_WRITE),
}

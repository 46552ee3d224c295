"""Operations for on-premises instances. Every instance counts as on-premises here, including those in fleets.

The IAM user or session of an instance is stored and shown. It gives no access: an agent proves who it is with the
credential that `sixfold deploy register` makes.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws.operation import Access, Operation, Result
from sixfold_functions.deploy import catalog, registration
from sixfold_functions.deploy.api import tags
from sixfold_functions.deploy.api.request import ECHO_CHARS_MAX, Request, build_arn, check_limit
from sixfold_functions.deploy.catalog import Document
from sixfold_functions.iam import client as iam

INSTANCES_MAX = 10_000
TAGS_MAX = 10
"""Maximum number of tags on an instance. The tags for its address and its zone do not count."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""Valid names of instances. The name of an instance is also the name of its credential."""
_REJECTED = "The on-premises instance could not be registered because "
_IDENTITIES: Mapping[str, tuple[str, str, str]] = {
    "iamUserArn": (
        "IamUserArn",
        r"arn:aws:iam::\d{12}:user/\S{1,600}",
        (
            "the request included an IAM user ARN that has already been used to register an instance. Include either a "
            "different IAM user ARN or IAM session ARN in the request, and then try again."
        ),
    ),
    "iamSessionArn": (
        "IamSessionArn",
        r"arn:aws:sts::\d{12}:(assumed-role|federated-user)/\S{1,600}",
        (
            "the request included an IAM session ARN that has already been used to register a different instance. Include "
            "either a different IAM session ARN or IAM user ARN in the request, and then try again."
        ),
    ),
}
"""For each member that names an identity: its name in error codes, its pattern, and AWS's message if it is in use."""


async def _authorize_instance(request: Request, name: str) -> Document | None:
    """Checks that `name` is a valid instance name and that the caller has permission for this instance.

    Returns the instance, or None if it does not exist.
    """
    if not _NAME.fullmatch(name):
        message = f"The instance's name is {name[:ECHO_CHARS_MAX]!r}; expected up to 64 letters, digits or . _ -"
        raise AwsError("InvalidInstanceNameException", message)
    instance = request.catalog.all("instance").get(name)
    await request.authorize(build_arn("instance", name), tags=(instance or {}).get("tags", ()))
    return instance


async def _get_existing(request: Request, name: str) -> Document:
    instance = await _authorize_instance(request, name)
    if instance is None:
        raise AwsError("InstanceNotRegisteredException", f"The requested host does not exist. Host: {name}")
    return instance


async def _register(request: Request) -> Result:
    name, instances = request.parameters["instanceName"], request.catalog.all("instance")
    existing = await _authorize_instance(request, name)
    member = _identity_member(request.parameters)
    arn, (code, form, in_use_message) = request.parameters[member], _IDENTITIES[member]
    if not re.fullmatch(form, arn, re.ASCII):
        raise AwsError(f"Invalid{code}Exception", f"{member} is {arn[:ECHO_CHARS_MAX]!r}; expected the form {form}")
    if existing:
        message = "Host name has already been registered or recently deregistered"
        raise AwsError("InstanceNameAlreadyRegisteredException", message)
    if any(instance.get(member) == arn for instance in instances.values()):
        raise AwsError(f"{code}AlreadyRegisteredException", _REJECTED + in_use_message)
    if len(instances) >= INSTANCES_MAX:
        raise AwsError("InstanceLimitExceededException", f"There are {INSTANCES_MAX} instances; deregister one")
    instance = catalog.new_instance(name, secrets.token_hex(5), request.now_s)
    await request.commit(("instance", name, {**instance, member: arn}))
    return {}


def _identity_member(parameters: Result) -> str:
    members = [member for member in _IDENTITIES if parameters.get(member)]
    if not members:
        raise AwsError(
            "IamArnRequiredException",
            f"{_REJECTED}no IAM ARN was included in the request. Include either an IAM session ARN or IAM user ARN in "
            "the request, and then try again.",
        )
    if len(members) > 1:
        raise AwsError(
            "MultipleIamArnsProvidedException",
            f"{_REJECTED}both an IAM session ARN and an IAM user ARN were included in the request. Include only one IAM "
            "ARN in the request, and then try again.",
        )
    return members[0]


async def _deregister(request: Request) -> Result:
    name = request.parameters["instanceName"]
    if fleet := (await _authorize_instance(request, name) or {}).get("launchedFor"):  # it would run forever
        message = f"Sixfold started {name} for the fleet {fleet}; end it with `sixfold deploy fleet`"
        raise AwsError("InvalidInstanceNameException", message)
    await request.commit()
    await iam.disassociate_profile(request.process, [name])  # a later instance of this name must not get the role
    await registration.deregister(request.process, name)
    return {}


async def _get(request: Request) -> Result:
    return {"instanceInfo": await _get_existing(request, request.parameters["instanceName"])}


async def _get_many(request: Request) -> Result:
    instances = [await _authorize_instance(request, name) for name in request.batch("instanceNames")]
    return {"instanceInfos": [instance for instance in instances if instance]}


async def _list(request: Request) -> Result:
    await request.authorize(build_arn("instance", "*"))
    filters = request.parameters.get("tagFilters", [])
    tags.check_filters([filters], "InvalidTagFilterException")
    instances = (
        {} if request.parameters.get("registrationStatus") == "Deregistered" else request.catalog.all("instance")
    )
    names = (name for name, instance in instances.items() if not filters or catalog.matches(filters, instance))
    return request.page_of_names("instanceNames", names)


async def _get_requested(request: Request) -> list[Document]:
    names = request.batch("instanceNames", code="InstanceLimitExceededException")
    return [await _get_existing(request, name) for name in names]


def _build_tag_change(instance: Document, changed: Document) -> catalog.Change:
    """Returns the change that stores an instance with other tags. Raises AwsError if its address must not change."""
    before, after = (catalog.get_tag(document, catalog.ADDRESS_TAG) for document in (instance, changed))
    if "launchedFor" in instance and after != before:  # the fleet's stop command gets this address
        message = f"Sixfold started {instance['instanceName']}, so its tag {catalog.ADDRESS_TAG} cannot be changed"
        raise AwsError("InvalidTagException", message)
    return "instance", instance["instanceName"], changed


async def _add_tags(request: Request) -> Result:
    changes: list[catalog.Change] = []
    for instance in await _get_requested(request):
        changed = {
            **instance,
            "tags": tags.merge_tags(instance["tags"], request.parameters["tags"], "InvalidTagException"),
        }
        counted = [tag for tag in changed["tags"] if tag["Key"] not in (catalog.ADDRESS_TAG, catalog.ZONE_TAG)]
        check_limit(counted, TAGS_MAX, f"tags on {instance['instanceName']}", "TagLimitExceededException")
        address = catalog.get_tag(changed, catalog.ADDRESS_TAG)
        if address and not catalog.normalize_ip_address(address):
            raise AwsError(
                "InvalidTagException", f"The tag {catalog.ADDRESS_TAG} is {address!r}; expected an IP address"
            )
        changes.append(_build_tag_change(instance, changed))
    await request.commit(*changes)
    return {}


async def _remove_tags(request: Request) -> Result:
    """Removes tags from instances. A tag without a value in the request matches every value of that key."""
    instances = await _get_requested(request)
    unwanted = {
        tag["Key"]: tag["Value"] for tag in tags.merge_tags((), request.parameters["tags"], "InvalidTagException")
    }
    changes: list[catalog.Change] = []
    for instance in instances:
        remaining = [tag for tag in instance["tags"] if unwanted.get(tag["Key"]) not in ("", tag.get("Value", ""))]
        changes.append(_build_tag_change(instance, {**instance, "tags": remaining}))
    await request.commit(*changes)
    return {}


OPERATIONS: Mapping[str, Operation[Request]] = {
    "RegisterOnPremisesInstance": Operation(_register, Access.LOCKED_WRITE),
    "DeregisterOnPremisesInstance": Operation(_deregister, Access.LOCKED_WRITE),
    "GetOnPremisesInstance": Operation(_get, Access.READ),
    "BatchGetOnPremisesInstances": Operation(_get_many, Access.READ),
    "ListOnPremisesInstances": Operation(_list, Access.READ),
    "AddTagsToOnPremisesInstances": Operation(_add_tags, Access.LOCKED_WRITE),
    "RemoveTagsFromOnPremisesInstances": Operation(_remove_tags, Access.LOCKED_WRITE),
}

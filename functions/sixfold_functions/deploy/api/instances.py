"""Operations for on-premises instances. Every instance counts as on-premises here, including those in fleets.

The IAM user or session of an instance is stored and shown. It gives no access: an agent proves who it is with the
credential that `sixfold deploy instances register` makes.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.deploy import catalog
from sixfold_functions.deploy.api import tags
from sixfold_functions.deploy.api.request import ECHO_CHARS_MAX, Request, build_arn, check_limit, to_members
from sixfold_functions.deploy.entries import (
    ADDRESS_TAG,
    ZONE_TAG,
    Instance,
    TagFilters,
    matches_any,
    normalize_ip_address,
)
from sixfold_functions.deploy.instances import registration
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.operation import Access, Operation, Result, local_operation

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


async def _authorize_instance(request: Request, name: str) -> Instance | None:
    """Checks that `name` is a valid instance name and that the caller has permission for this instance.

    Returns the instance, or None if it does not exist.
    """
    if not _NAME.fullmatch(name):
        message = f"The instance's name is {name[:ECHO_CHARS_MAX]!r}; expected up to 64 letters, digits or . _ -"
        raise AwsError("InvalidInstanceNameException", message)
    instance = request.catalog.instances.get(name)
    await request.authorize(build_arn("instance", name), tags=instance.tags if instance else {})
    return instance


async def _get_existing(request: Request, name: str) -> Instance:
    instance = await _authorize_instance(request, name)
    if instance is None:
        raise AwsError("InstanceNotRegisteredException", f"The requested host does not exist. Host: {name}")
    return instance


async def _register(request: Request) -> Result:
    name = request.parameters["instanceName"]
    instances = request.catalog.instances
    existing = await _authorize_instance(request, name)
    _check_not_reserved(name)
    member = _get_identity_member(request.parameters)
    arn = request.parameters[member]
    (code, form, in_use_message) = _IDENTITIES[member]
    if not re.fullmatch(form, arn, re.ASCII):
        raise AwsError(f"Invalid{code}Exception", f"{member} is {arn[:ECHO_CHARS_MAX]!r}; expected the form {form}")
    if existing:
        message = "Host name has already been registered or recently deregistered"
        raise AwsError("InstanceNameAlreadyRegisteredException", message)
    if any(arn in (instance.iam_user_arn, instance.iam_session_arn) for instance in instances.values()):
        raise AwsError(f"{code}AlreadyRegisteredException", _REJECTED + in_use_message)
    _check_instance_limit(request)
    instance = catalog.new_instance(name, secrets.token_hex(5), request.now_s)
    instance = msgspec.convert({**to_members(instance), member: arn}, Instance)
    await request.commit(catalog.INSTANCES.put(name, instance))
    return {}


def _check_not_reserved(name: str) -> None:
    if name.startswith("i-"):  # as at AWS; the instances that Sixfold starts have such names
        raise AwsError("InvalidInstanceNameException", 'Host name cannot start with "i-"')


def _check_instance_limit(request: Request) -> None:
    if len(request.catalog.instances) >= INSTANCES_MAX:
        raise AwsError("InstanceLimitExceededException", f"There are {INSTANCES_MAX} instances; deregister one")


def _get_identity_member(parameters: Result) -> str:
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
    instance = await _authorize_instance(request, name)
    if instance is None:
        _check_not_reserved(name)
    elif instance.launched_for:  # it would run forever
        message = f"Sixfold started {name} for the fleet {instance.launched_for}; end it with `sixfold deploy fleets`"
        raise AwsError("InvalidInstanceNameException", message)
    await request.commit()
    await registration.deregister(request.process, name)
    return {}


async def _get(request: Request) -> Result:
    return {"instanceInfo": _to_info(await _get_existing(request, request.parameters["instanceName"]))}


def _to_info(instance: Instance) -> Result:
    return {**to_members(instance), "tags": tags.to_list(instance.tags)}


async def _get_many(request: Request) -> Result:
    instances = [await _authorize_instance(request, name) for name in request.parse_batch("instanceNames")]
    return {"instanceInfos": [_to_info(instance) for instance in instances if instance]}


async def _list(request: Request) -> Result:
    await request.authorize(build_arn("instance", "*"))
    tags.check_filters([request.parameters.get("tagFilters", [])], "InvalidTagFilterException")
    filters = msgspec.convert(request.parameters.get("tagFilters", []), TagFilters)
    instances = {} if request.parameters.get("registrationStatus") == "Deregistered" else request.catalog.instances
    names = (name for name, instance in instances.items() if not filters or matches_any(filters, instance.tags))
    return request.paginate_names("instanceNames", names)


async def _get_requested(request: Request) -> list[Instance]:
    names = request.parse_batch("instanceNames", code="InstanceLimitExceededException")
    return [await _get_existing(request, name) for name in names]


def _with_tags(instance: Instance, new_tags: dict[str, str]) -> Instance:
    """Returns an instance with other tags. Raises AwsError if there are too many, or if the address is rejected."""
    changed = replace(instance, tags=new_tags)
    counted = [key for key in new_tags if key not in (ADDRESS_TAG, ZONE_TAG)]
    check_limit(counted, TAGS_MAX, f"tags on {instance.name}", "TagLimitExceededException")
    if changed.address and not normalize_ip_address(changed.address):
        raise AwsError("InvalidTagException", f"The tag {ADDRESS_TAG} is {changed.address!r}; expected an IP address")
    if instance.launched_for and changed.address != instance.address:  # the fleet's stop command gets this address
        message = f"Sixfold started {instance.name}, so its tag {ADDRESS_TAG} cannot be changed"
        raise AwsError("InvalidTagException", message)
    return changed


def _with_added_tags(instance: Instance, added: Sequence[Mapping[str, str]]) -> Instance:
    return _with_tags(instance, tags.merge_tags(instance.tags, added, "InvalidTagException"))


async def _add_tags(request: Request) -> Result:
    instances = [_with_added_tags(instance, request.parameters["tags"]) for instance in await _get_requested(request)]
    await request.commit(*(catalog.INSTANCES.put(instance.name, instance) for instance in instances))
    return {}


async def _remove_tags(request: Request) -> Result:
    """Removes tags from instances. A tag without a value in the request matches every value of that key."""
    instances = await _get_requested(request)
    removed = tags.merge_tags({}, request.parameters["tags"], "InvalidTagException")
    changes = []
    for instance in instances:
        remaining = {key: value for key, value in instance.tags.items() if removed.get(key) not in ("", value)}
        changes.append(catalog.INSTANCES.put(instance.name, _with_tags(instance, remaining)))
    await request.commit(*changes)
    return {}


@local_operation("RegisterAgent", Access.LOCKED_WRITE)
async def register_agent(request: Request, *, name: str, fleet: str, tags: list[dict[str, str]]) -> Path:
    """Registers an instance, or changes its fleet and adds tags. Returns the path of its agent's token file.

    Without `fleet`, the instance stays in its fleet.
    """
    if await _authorize_instance(request, name) is None:
        _check_instance_limit(request)
    if fleet:
        catalog.check_name("fleet", fleet)
    instance = registration.get_or_new_instance(request.catalog, name, request.now_s)
    instance = _with_added_tags(replace(instance, fleet=fleet or instance.fleet), tags)
    await request.commit(catalog.INSTANCES.put(name, instance))
    credential = registration.ensure_credential(request.process.data_dir, name, fleet, instance.address)
    await iam.replicate_agent_credentials(request.process)
    return credential


@local_operation("RemoveInstance", Access.WRITE)  # terminating takes too long to hold the catalog's lock
async def remove(request: Request, *, name: str) -> str:
    """Removes an instance, and terminates it if Sixfold started it. Returns why that failed; empty if it did not.

    Unlike DeregisterOnPremisesInstance, this keeps the credential of any other instance, so its agent can return.
    """
    from sixfold_functions.deploy.instances import fleet

    if name not in request.catalog.instances:
        listing = ", ".join(sorted(request.catalog.instances)[:50]) or "none"
        raise UsageError(f"there is no instance {name!r}; registered instances: {listing}")
    await request.commit()
    await iam.disassociate_profile(request.process, [name])
    problem = ""
    try:
        await fleet.terminate(request.process, [name])
    except fleet.FleetError as error:
        problem = str(error)
    async with catalog.lock(request.process):
        await request.commit(catalog.INSTANCES.delete(name))
    return problem


OPERATIONS: Mapping[str, Operation[Request]] = {
    "RegisterOnPremisesInstance": Operation(_register, Access.LOCKED_WRITE),
    "DeregisterOnPremisesInstance": Operation(_deregister, Access.LOCKED_WRITE),
    "GetOnPremisesInstance": Operation(_get, Access.READ),
    "BatchGetOnPremisesInstances": Operation(_get_many, Access.READ),
    "ListOnPremisesInstances": Operation(_list, Access.READ),
    "AddTagsToOnPremisesInstances": Operation(_add_tags, Access.LOCKED_WRITE),
    "RemoveTagsFromOnPremisesInstances": Operation(_remove_tags, Access.LOCKED_WRITE),
}

"""Operations for on-premises instances. Every instance counts as on-premises here, including those in fleets.

The IAM user or session of an instance is stored and shown. It gives no access: an agent proves who it is with the
credential that `sixfold deploy register` makes.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.deploy import catalog, registration
from sixfold_functions.deploy.api import tags
from sixfold_functions.deploy.api.request import SHOWN_CHARS_MAX, Operation, Request, Result, arn_of, at_most
from sixfold_functions.deploy.catalog import Document
from sixfold_functions.iam import client as iam

INSTANCES_MAX = 10_000
TAGS_MAX = 10
"""Maximum number of tags on an instance. The tags for its address and its zone do not count."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""Valid names of instances. The name of an instance is also the name of its credential."""
_REFUSED = "The on-premises instance could not be registered because "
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


async def _allowed(request: Request, name: str) -> Document | None:
    """Checks that `name` is a valid instance name and that the caller has permission for this instance.

    Returns the instance, or None if it does not exist.
    """
    if not _NAME.fullmatch(name):
        message = f"The instance's name is {name[:SHOWN_CHARS_MAX]!r}; expected up to 64 letters, digits or . _ -"
        raise AwsError("InvalidInstanceNameException", message)
    found = request.known.all("instance").get(name)
    await request.allow(arn_of("instance", name), tags=(found or {}).get("tags", ()))
    return found


async def _existing(request: Request, name: str) -> Document:
    found = await _allowed(request, name)
    if found is None:
        raise AwsError("InstanceNotRegisteredException", f"The requested host does not exist. Host: {name}")
    return found


async def _register(request: Request) -> Result:
    name, known = request.given["instanceName"], request.known.all("instance")
    taken = await _allowed(request, name)
    member = _identity_member(request.given)
    arn, (code, form, used) = request.given[member], _IDENTITIES[member]
    if not re.fullmatch(form, arn, re.ASCII):
        raise AwsError(f"Invalid{code}Exception", f"{member} is {arn[:SHOWN_CHARS_MAX]!r}; expected the form {form}")
    if taken:
        message = "Host name has already been registered or recently deregistered"
        raise AwsError("InstanceNameAlreadyRegisteredException", message)
    if any(each.get(member) == arn for each in known.values()):
        raise AwsError(f"{code}AlreadyRegisteredException", _REFUSED + used)
    if len(known) >= INSTANCES_MAX:
        raise AwsError("InstanceLimitExceededException", f"There are {INSTANCES_MAX} instances; deregister one")
    new = catalog.new_instance(name, secrets.token_hex(5), request.now_s)
    await request.commit(("instance", name, {**new, member: arn}))
    return {}


def _identity_member(given: Result) -> str:
    found = [member for member in _IDENTITIES if given.get(member)]
    if not found:
        raise AwsError(
            "IamArnRequiredException",
            f"{_REFUSED}no IAM ARN was included in the request. Include either an IAM session ARN or IAM user ARN in "
            "the request, and then try again.",
        )
    if len(found) > 1:
        raise AwsError(
            "MultipleIamArnsProvidedException",
            f"{_REFUSED}both an IAM session ARN and an IAM user ARN were included in the request. Include only one IAM "
            "ARN in the request, and then try again.",
        )
    return found[0]


async def _deregister(request: Request) -> Result:
    name = request.given["instanceName"]
    if fleet := (await _allowed(request, name) or {}).get("launchedFor"):  # it would run forever
        message = f"Sixfold started {name} for the fleet {fleet}; end it with `sixfold deploy fleet`"
        raise AwsError("InvalidInstanceNameException", message)
    await request.commit()
    await iam.disassociate_profile(request.process, [name])  # a later instance of this name must not get the role
    await registration.deregister(request.process, name)
    return {}


async def _get(request: Request) -> Result:
    return {"instanceInfo": await _existing(request, request.given["instanceName"])}


async def _get_many(request: Request) -> Result:
    found = [await _allowed(request, name) for name in request.batch("instanceNames")]
    return {"instanceInfos": [each for each in found if each]}


async def _list(request: Request) -> Result:
    await request.allow(arn_of("instance", "*"))
    filters = request.given.get("tagFilters", [])
    tags.check_filters([filters], "InvalidTagFilterException")
    found = {} if request.given.get("registrationStatus") == "Deregistered" else request.known.all("instance")
    names = (name for name, each in found.items() if not filters or catalog.matches(filters, each))
    return request.page_of_names("instanceNames", names)


async def _named(request: Request) -> list[Document]:
    names = request.batch("instanceNames", code="InstanceLimitExceededException")
    return [await _existing(request, name) for name in names]


def _retagged(instance: Document, changed: Document) -> catalog.Change:
    """Returns the change that stores an instance with other tags. Raises AwsError if its address must not change."""
    before, after = (catalog.tag_of(each, catalog.ADDRESS_TAG) for each in (instance, changed))
    if "launchedFor" in instance and after != before:  # the fleet's stop command gets this address
        message = f"Sixfold started {instance['instanceName']}, so its tag {catalog.ADDRESS_TAG} cannot be changed"
        raise AwsError("InvalidTagException", message)
    return "instance", instance["instanceName"], changed


async def _add_tags(request: Request) -> Result:
    changes: list[catalog.Change] = []
    for instance in await _named(request):
        changed = {**instance, "tags": tags.merged(instance["tags"], request.given["tags"], "InvalidTagException")}
        counted = [each for each in changed["tags"] if each["Key"] not in (catalog.ADDRESS_TAG, catalog.ZONE_TAG)]
        at_most(counted, TAGS_MAX, f"tags on {instance['instanceName']}", "TagLimitExceededException")
        address = catalog.tag_of(changed, catalog.ADDRESS_TAG)
        if address and not catalog.ip_address(address):
            raise AwsError(
                "InvalidTagException", f"The tag {catalog.ADDRESS_TAG} is {address!r}; expected an IP address"
            )
        changes.append(_retagged(instance, changed))
    await request.commit(*changes)
    return {}


async def _remove_tags(request: Request) -> Result:
    """Removes tags from instances. A tag without a value in the request matches every value of that key."""
    named = await _named(request)
    unwanted = {each["Key"]: each["Value"] for each in tags.merged((), request.given["tags"], "InvalidTagException")}
    changes: list[catalog.Change] = []
    for instance in named:
        kept = [each for each in instance["tags"] if unwanted.get(each["Key"]) not in ("", each.get("Value", ""))]
        changes.append(_retagged(instance, {**instance, "tags": kept}))
    await request.commit(*changes)
    return {}


OPERATIONS: Mapping[str, Operation] = {
    "RegisterOnPremisesInstance": _register,
    "DeregisterOnPremisesInstance": _deregister,
    "GetOnPremisesInstance": _get,
    "BatchGetOnPremisesInstances": _get_many,
    "ListOnPremisesInstances": _list,
    "AddTagsToOnPremisesInstances": _add_tags,
    "RemoveTagsFromOnPremisesInstances": _remove_tags,
}

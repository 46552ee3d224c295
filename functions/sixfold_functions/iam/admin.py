"""Lets the operator register OIDC token issuers, and assign instance profiles (IAM roles) to instances.

An instance gets its role only through this assignment by name. What the deployment agent on the instance reports, for
example its group, has no influence.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sixfold import errors
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.iam import InstanceProfileAssociated, InstanceProfileChanged, IssuerRegistered
from sixfold_functions.iam import api_call, directory
from sixfold_functions.iam.directory import Directory, Role, format_profile_arn, read_directory
from sixfold_functions.iam.topics import TOPICS

# The operator writes directly to `iam.directory`. On the embedded bus, only the owner of the data directory can do that;
# on Kafka, the ACLs decide.

_SOURCE = "/identity/administration"


async def register_issuer(
    process: Process, url: str, *, audiences: Sequence[str], jwks: str, tags: Mapping[str, str] | None = None
) -> None:
    """Registers an issuer whose tokens for `audiences` are accepted if a key in `jwks` signed them.

    An existing issuer gets these audiences and keys, and keeps its other tags. Raises UsageError for invalid values,
    and if another machine has changed the issuer at the same time.
    """
    async with directory.create_change_lock(process).hold(process.clock, activity="waiting for another change of IAM"):
        before = await load_directory(process)
        existing = before.registrations.get(url)
        now_ms = clocks.now_ms(process.clock)
        event = IssuerRegistered(
            entry=f"issuer/{url}",
            url=url,
            audiences=list(audiences),
            jwks=jwks,
            registered_at_ms=now_ms,
            tags={**(existing.tags if existing else {}), **(tags or {})},
        )
        version = before.versions[event.entry]
        try:
            directory.parse_issuer(event)
        except directory.InvalidEntryError as error:
            raise errors.UsageError(str(error)) from error
        await api_call.publish_change(process, _SOURCE, "CreateOpenIDConnectProvider", url, event)
        if (await read_directory(process)).versions[event.entry] > version + 1:
            raise errors.UsageError(
                f"another machine changed the issuer {url} at the same time, so one change may be lost; "
                "check it with: sixfold iam issuers list"
            )


_INSTANCES_SOURCE = "/identity/instances"


async def require_profile(process: Process, profile: str) -> InstanceProfileChanged:
    """Returns an instance profile. Raises UsageError if it does not exist."""
    directory = await load_directory(process)
    profile_event = directory.profiles.get(profile)
    if profile_event is None:
        profile_names = (
            ", ".join(sorted(directory.profiles))
            or "none; create one with `sixfold iam roles create NAME --for-instances`"
        )
        raise errors.UsageError(f"there is no instance profile {profile!r}; existing profiles: {profile_names}")
    return profile_event


async def associate(process: Process, profile: str, instances: Sequence[str]) -> None:
    """Assigns an instance profile to instances, replacing their current one.

    Raises UsageError if the profile does not exist.
    """
    profile_event = await require_profile(process, profile)
    for instance in instances:
        event = InstanceProfileAssociated(
            entry=f"instance/{instance}",
            instance=instance,
            profile=profile_event.name,
            profile_id=profile_event.profile_id,
            associated_at_ms=clocks.now_ms(process.clock),
        )
        await _publish(
            process, "AssociateIamInstanceProfile", event, format_profile_arn(profile_event.name, profile_event.path)
        )


async def disassociate(process: Process, instances: Sequence[str]) -> None:
    """Removes the instance profiles from instances. Instances without a profile are not changed."""
    directory = await load_directory(process)
    for instance in instances:
        event = directory.instances.get(instance)
        if event is not None:
            deletion = replace(event, associated_at_ms=clocks.now_ms(process.clock), deleted=True)
            await _publish(process, "DisassociateIamInstanceProfile", deletion, format_profile_arn(event.profile))


async def _publish(process: Process, action: str, event: InstanceProfileAssociated, resource: str) -> None:
    parameters = {"InstanceId": event.instance}
    await api_call.publish_change(
        process, _INSTANCES_SOURCE, action, resource, event, service="ec2", parameters=parameters
    )


async def list_instance_profiles(process: Process) -> dict[str, str]:
    """Returns the instance profile of each instance that has one."""
    return {
        association.instance: association.profile for association in (await load_directory(process)).instances.values()
    }


async def has_profile(process: Process, instance: str) -> bool:
    """Returns whether an instance currently has a profile."""
    return instance in (await read_directory(process)).instances


async def load_directory(process: Process) -> Directory:
    """Returns IAM's current users, roles and policies. Creates IAM's topics first if they do not exist."""
    await process.require_bus().create_topics(TOPICS)
    return await read_directory(process)


def get_instance_role(directory: Directory, instance: str) -> Role:
    """Returns the role of an instance. Raises AwsError (NoSuchEntity) if it has none."""
    association = directory.instances.get(instance)
    if association is None:
        raise AwsError("NoSuchEntity", f"The instance {instance} has no instance profile")
    profile = directory.profiles.get(association.profile)
    if profile is None or profile.profile_id != association.profile_id:
        raise AwsError("NoSuchEntity", f"The instance profile {association.profile} of {instance} was deleted")
    role = directory.roles.get(profile.role)
    if role is None:
        raise AwsError("NoSuchEntity", f"The instance profile {profile.name} of {instance} has no role")
    return role

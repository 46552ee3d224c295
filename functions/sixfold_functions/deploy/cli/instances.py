"""Commands of `sixfold deploy` for instances: register, list and deregister them, and give them roles."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

import typer

from sixfold.cli import output
from sixfold.cli.command import Result, command, styled, table
from sixfold.errors import UsageError
from sixfold.machine import times
from sixfold.network.tls import trust
from sixfold.process import Process
from sixfold_functions.deploy import catalog, client
from sixfold_functions.deploy.cli import shared

app = typer.Typer(no_args_is_help=True, help="Instances with their fleets, tags and instance profiles.")
InstanceArgument = Annotated[str, typer.Argument(help="Name of the instance.")]


def parse_tags(pairs: Iterable[str]) -> dict[str, str]:
    """Parses options of the form KEY=VALUE. Raises UsageError."""
    tags = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not (key and equals):
            raise UsageError(f"--tag is {pair[:120]!r}; expected KEY=VALUE")
        tags[key] = value
    return tags


@command(app, "list")
async def list_(process: Process) -> Result:
    """List instances with their fleets, tags and instance profiles.

    Example:  sixfold deploy instances list
    """
    from sixfold_functions.deploy.instances import fleet
    from sixfold_functions.iam.client import instance_profiles

    await fleet.ensure_default_instances(process)
    deploy_catalog = await catalog.read(process)
    profiles = await instance_profiles(process)
    last_seen = await client.read_last_seen(process)
    rows: list[dict[str, Any]] = [
        {
            "instance": name,
            "fleet": instance.fleet,
            "tags": instance.tags,
            "profile": profiles.get(name, ""),
            "last_seen_at_ms": last_seen.get(name) if instance.has_agent else None,
        }
        for name, instance in sorted(deploy_catalog.instances.items())
    ]
    view = table(
        rows,
        {
            "instance": "instance",
            "fleet": "fleet",
            "tags": lambda row: " ".join(f"{key}={value}" for key, value in row["tags"].items()),
            "profile": "profile",
            "agent last seen": lambda row: (
                times.format_time(row["last_seen_at_ms"], "seconds") if row["last_seen_at_ms"] else "never"
            ),
        },
    )
    return Result(rows, output.fit(view))


@command(app)
async def register(
    process: Process,
    instance: InstanceArgument,
    fleet: Annotated[str, typer.Option(help="Its fleet. Default: the current one; none for a new instance.")] = "",
    tag: Annotated[
        list[str] | None,
        typer.Option(help="KEY=VALUE. `Address` is its IP address for load balancers, `Zone` its zone. Repeatable."),
    ] = None,
    profile: Annotated[
        str, typer.Option(help="Its instance profile. Default: the current one, or that of --fleet.")
    ] = "",
) -> Result:
    """Register an instance, or change its fleet, tags or instance profile.

    Creates the credential that the instance's agent needs. A registered instance keeps its credential.

    Example:  sixfold deploy instances register i-4 --fleet staging --tag Address=10.0.0.7
    """
    from sixfold_functions.deploy.api.instances import register_agent
    from sixfold_functions.deploy.instances import signed_command
    from sixfold_functions.deploy.instances.fleet import follow_copy
    from sixfold_functions.iam.client import associate_profile, require_profile

    fleet = follow_copy(await catalog.read(process), fleet)
    if profile:
        await require_profile(process, profile)
    elif fleet:
        profile = await _find_inherited_profile(process, instance, fleet)
    tags = [{"Key": key, "Value": value} for key, value in parse_tags(tag or ()).items()]
    credential = await shared.call_local(process, register_agent, name=instance, fleet=fleet, tags=tags)
    if profile:
        await associate_profile(process, profile, [instance])
    public_key = signed_command.ensure_key_pair(process.data_dir)
    fleet = (await catalog.read(process)).instances[instance].fleet
    summary = {"instance": instance, "fleet": fleet, "credential": str(credential), "public_key": str(public_key)}
    membership = styled("is in fleet [bold]{}[/bold]", fleet) if fleet else "is in no fleet; groups select it by tags"
    template = (
        "Instance [bold]{0}[/bold] {1}. Its agent needs {2} (secret) and {3}:\npython -m sixfold_functions.deploy.agent "
        "install --instance {0} --gateway URL --credential {5} --public-key {6}"
    )
    ca_file = trust.get_ca_path(process.data_dir)
    if ca_file.exists():
        summary["ca_file"] = str(ca_file)
        template = template.replace("(secret) and {3}", "(secret), {3} and {4}") + " --ca-file {7}"
    paths = (credential, public_key, ca_file)
    return Result(summary, styled(template, instance, membership, *paths, *(path.name for path in paths)))


async def _find_inherited_profile(process: Process, instance: str, fleet_name: str) -> str:
    """Returns the profile of a fleet that `instance` is about to join; empty if it has its own, or is a member."""
    from sixfold_functions.deploy.instances import fleet
    from sixfold_functions.iam.client import instance_profiles

    entry = (await catalog.read(process)).instances.get(instance)
    if (entry and entry.fleet == fleet_name) or instance in await instance_profiles(process):
        return ""
    return await fleet.find_profile(process, await fleet.read_settings(process, fleet_name))


@command(app)
async def deregister(process: Process, instance: InstanceArgument) -> Result:
    """Remove a dead instance from its groups, with its tags and its instance profile.

    An instance that Sixfold started is ended. Any other returns to its fleet if its agent connects again, and gets the
    last good revisions.

    Example:  sixfold deploy instances deregister i-1
    """
    from sixfold_functions.deploy.api.instances import remove

    if problem := await shared.call_local(process, remove, name=instance):
        output.errors.print(output.escape_markup(f"warning: {problem}. End its machine by hand"))
    view = styled("Instance [bold]{}[/bold] was removed from its groups", instance)
    return Result({"instance": instance, "deregistered": True}, view)


@command(app, "associate-profile")
async def associate(
    process: Process,
    profile: Annotated[
        str, typer.Argument(help="Instance profile. Create one with `sixfold iam roles create --for-instances`.")
    ],
    instances: Annotated[list[str], typer.Argument(help="Instances. The profile replaces their current one.")],
) -> Result:
    """Associate an instance profile with instances.

    Scripts and services on these instances then get credentials for the role in the profile.

    Example:  sixfold deploy instances associate-profile web i-1 i-2 i-3
    """
    from sixfold_functions.iam.client import associate_profile

    await associate_profile(process, profile, instances)
    view = styled("{}: profile [bold]{}[/bold]", ", ".join(instances), profile)
    return Result({"profile": profile, "instances": instances}, view)


@command(app, "disassociate-profile")
async def disassociate(
    process: Process,
    instances: Annotated[list[str], typer.Argument(help="Instances that have a profile.")],
) -> Result:
    """Remove the instance profiles from instances.

    The instances get no new credentials. Credentials that they already have expire within an hour.

    Example:  sixfold deploy instances disassociate-profile i-1
    """
    from sixfold_functions.iam.client import disassociate_profile

    await disassociate_profile(process, instances)
    return Result({"instances": instances}, f"{', '.join(instances)}: no profile")

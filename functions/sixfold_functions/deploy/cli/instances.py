"""Commands of `sixfold deploy` for instances: register, list and deregister them, and give them roles."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

import typer
from rich.table import Table

from sixfold.cli import base, output
from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.deploy import catalog, client, registration
from sixfold_functions.deploy.cli import shared

app = typer.Typer()
InstanceArgument = Annotated[str, typer.Argument(help="Name of the instance.")]


def parse_tags(pairs: Iterable[str]) -> dict[str, str]:
    """Parses options of the form KEY=VALUE. Raises UsageError."""
    tags = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not (equals and 0 < len(key) <= 128 and len(value) <= 256):
            raise UsageError(f"--tag is {pair[:120]!r}; expected KEY=VALUE, with up to 128 and 256 characters")
        tags[key] = value
    return tags


@app.command()
def instances(ctx: typer.Context, as_json: output.JsonOption = False) -> None:
    """List instances with their fleets, tags and instance profiles.

    Example:  sixfold deploy instances
    """
    from sixfold_functions.iam.client import instance_profiles

    async def collect() -> list[dict[str, Any]]:
        async with base.process(ctx) as process:
            deploy_catalog, profiles = await catalog.read(process), await instance_profiles(process)
            last_seen = await client.last_seen(process)
        return [
            {
                "instance": name,
                "fleet": instance.get("fleet", ""),
                "tags": {tag["Key"]: tag.get("Value", "") for tag in instance.get("tags", ())},
                "profile": profiles.get(name, ""),
                "last_seen_at_ms": last_seen.get(name) if instance.get("hasAgent") else None,
            }
            for name, instance in sorted(deploy_catalog.instances.items())
        ]

    rows = base.run(collect())

    def render() -> Table:
        table = Table("instance", "fleet", "tags", "profile", "agent last seen")
        for row in rows:
            tags = " ".join(f"{key}={value}" for key, value in row["tags"].items())
            last_seen = shared.format_time(row["last_seen_at_ms"]) if row["last_seen_at_ms"] else "never"
            table.add_row(*map(output.escape_markup, (row["instance"], row["fleet"], tags, row["profile"], last_seen)))
        return output.fit(table)

    output.show(rows, as_json=as_json, render=render)


@app.command()
def register(
    ctx: typer.Context,
    instance: InstanceArgument,
    fleet: Annotated[str, typer.Option(help="Its fleet. Default: the current one; none for a new instance.")] = "",
    tag: Annotated[
        list[str] | None,
        typer.Option(help="KEY=VALUE. `Address` is its IP address for load balancers, `Zone` its zone. Repeatable."),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Register an instance, or change its fleet or tags.

    Creates the credential that the instance's agent needs. A registered instance keeps its credential.

    Example:  sixfold deploy register i-4 --fleet staging --tag Address=10.0.0.7
    """
    from sixfold_functions.deploy import signed_command

    async def store(process: Process) -> dict[str, str]:
        credential = await registration.register(process, instance, fleet=fleet, tags=parse_tags(tag or ()))
        return {
            "instance": instance,
            "fleet": (await catalog.read(process)).instances[instance].get("fleet", ""),
            "credential": str(credential),
            "public_key": str(signed_command.ensure_key_pair(process.data_dir)),
        }

    summary = shared.run(ctx, store)
    membership = (
        f"is in fleet [bold]{summary['fleet']}[/bold]"
        if summary["fleet"]
        else "is in no fleet; groups select it by tags"
    )
    output.show(
        summary,
        as_json=as_json,
        render=lambda: (
            f"Instance [bold]{instance}[/bold] {membership}. Its agent needs {summary['credential']} (secret) and "
            f"{summary['public_key']}:\npython -m sixfold_functions.deploy.agent --instance {instance} --gateway URL "
            "--directory DIRECTORY --credential FILE --public-key FILE"
        ),
    )


@app.command()
def deregister(ctx: typer.Context, instance: InstanceArgument, as_json: output.JsonOption = False) -> None:
    """Remove a dead instance from its groups, with its tags and its instance profile.

    An instance that Sixfold started is ended. Any other returns to its fleet if its agent connects again, and gets the
    last good revisions.

    Example:  sixfold deploy deregister i-1
    """
    from sixfold_functions.deploy import fleet
    from sixfold_functions.iam.client import disassociate_profile

    async def remove() -> None:
        async with base.process(ctx) as process:
            names = sorted((await catalog.read(process)).instances)
            if instance not in names:
                listing = ", ".join(names[:50]) or "none"
                raise UsageError(f"there is no instance {instance!r}; registered instances: {listing}")
            await disassociate_profile(process, [instance])
            try:
                await fleet.terminate(process, [instance])
            except fleet.FleetError as error:
                output.errors.print(output.escape_markup(f"warning: {error}. End its machine by hand"))
            await catalog.write(process, catalog.INSTANCES.delete(instance))

    base.run(remove())
    message = f"Instance [bold]{output.escape_markup(instance)}[/bold] was removed from its groups"
    output.show({"instance": instance, "deregistered": True}, as_json=as_json, render=lambda: message)


@app.command("associate-profile")
def associate(
    ctx: typer.Context,
    profile: Annotated[
        str, typer.Argument(help="Instance profile. Create one with `sixfold role create --for-instances`.")
    ],
    instances: Annotated[list[str], typer.Argument(help="Instances. The profile replaces their current one.")],
    as_json: output.JsonOption = False,
) -> None:
    """Associate an instance profile with instances.

    In later deployments, the scripts on these instances get credentials for the role in the profile.

    Example:  sixfold deploy associate-profile web i-1 i-2 i-3
    """

    from sixfold_functions.iam.client import associate_profile

    async def store() -> None:
        async with base.process(ctx) as process:
            await associate_profile(process, profile, instances)

    base.run(store())
    summary = {"profile": profile, "instances": instances}
    output.show(summary, as_json=as_json, render=lambda: f"{', '.join(instances)}: profile [bold]{profile}[/bold]")


@app.command("disassociate-profile")
def disassociate(
    ctx: typer.Context,
    instances: Annotated[list[str], typer.Argument(help="Instances that have a profile.")],
    as_json: output.JsonOption = False,
) -> None:
    """Remove the instance profiles from instances.

    The instances get no new credentials. Credentials that they already have expire within an hour.

    Example:  sixfold deploy disassociate-profile i-1
    """

    from sixfold_functions.iam.client import disassociate_profile

    async def store() -> None:
        async with base.process(ctx) as process:
            await disassociate_profile(process, instances)

    base.run(store())
    output.show({"instances": instances}, as_json=as_json, render=lambda: f"{', '.join(instances)}: no profile")

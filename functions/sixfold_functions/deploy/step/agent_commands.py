"""Turns the commands that a rollout has decided into signed events for the agents."""

from __future__ import annotations

from sixfold import Context
from sixfold.machine import clock as clocks
from sixfold_events.types.deploy import AgentCommandIssued
from sixfold_functions.deploy import catalog, model
from sixfold_functions.deploy.instances import signed_command
from sixfold_functions.deploy.revision import sources
from sixfold_functions.deploy.start import admission
from sixfold_functions.deploy.step import rollout


async def sign(
    effects: list[rollout.Effect], group_id: str, limits: model.Limits, ctx: Context
) -> list[AgentCommandIssued]:
    """Returns a signed event for each agent command in `effects`, in the same order."""
    commands = [effect for effect in effects if isinstance(effect, model.AgentCommand)]
    if not commands:
        return []
    signer = await ctx.process.resources.get(signed_command.open_signer)
    deploy_catalog = await catalog.read(ctx.process)
    now_ms = clocks.now_ms(ctx.clock)  # not the record's time, or commands would expire in an outage
    issued = []
    for spec, instance, command_id, events, ignore_failures in commands:
        address = deploy_catalog.address(instance)
        command = signed_command.Command(
            command_id=command_id,
            instance=instance,
            group_id=group_id,
            group=spec.group,
            application=spec.application,
            deployment_id=spec.deployment_id,
            revision=spec.revision,
            artifact=spec.artifact,
            appspec=spec.appspec,
            events=events,
            ignore_failures=ignore_failures,
            file_exists_behavior=admission.get_file_exists_behavior(spec.options),
            environment={"INSTANCE_ADDRESS": address, **sources.build_bundle_environment(spec.location)},
            heartbeat_ms=limits.agent_timeout_ms // 4,
            # A command to stop must outlast the one that it stops, which may still arrive.
            expires_at_ms=now_ms + (limits.agent_timeout_ms if events else limits.step_ms_max),
        )
        payload, signature = signed_command.sign(command, signer)
        issued.append(
            AgentCommandIssued(
                instance=instance,
                command_id=command_id,
                deployment_id=spec.deployment_id,
                artifact=spec.artifact if "DownloadBundle" in events else "",
                stops=not events,
                payload=payload,
                signature=signature,
                expires_at_ms=command.expires_at_ms,
                instance_id=deploy_catalog.get_instance_id(instance),
            )
        )
    return issued

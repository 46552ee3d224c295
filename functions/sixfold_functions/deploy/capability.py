"""Registers the capability `deploy`."""

from __future__ import annotations

from sixfold.capability import Capability, Service

INSTANCES = ("i-1", "i-2", "i-3")
"""Instances that `sixfold up` starts, in the fleet `production`."""

capability = Capability(
    name="deploy",
    summary="Deployments to instances by their agents",
    needs=("git", "iam"),
    extra="services",
    needs_linux=True,
    functions=("sixfold_functions.deploy.handlers",),
    events=("sixfold_events.types.deploy",),
    topics="sixfold_functions.deploy.topics:TOPICS",
    routes="sixfold_functions.deploy.routes:routes",
    panels=("sixfold_functions.deploy.api.panels:panel",),
    commands="sixfold_functions.deploy.cli.main:app",
    security_warning="sixfold_functions.sandbox:security_warning",
    services=(
        Service(
            name="deploy.agent",
            run="sixfold_functions.deploy.agent.service:run",
            module="sixfold_functions.deploy.agent.supervised",
            summary="Deployment agent of one instance",
            options=("instance",),
            instances=tuple({"instance": instance} for instance in INSTANCES),
            current="sixfold_functions.deploy.fleet:current",
            bus=False,
        ),
        Service(
            name="deploy.balancer",
            run="sixfold_functions.deploy.traffic.service:run",
            summary="HAProxy of one load balancer",
            options=("name",),
            instances=(),
            current="sixfold_functions.deploy.traffic.service:current",
        ),
    ),
)

"""Registers the capability `deploy`."""

from __future__ import annotations

from sixfold.capability import Capability

capability = Capability(
    name="deploy",
    summary="Deployments to instances by their agents",
    needs=("git", "iam"),
    extra="services",
    needs_linux=True,
    handlers="sixfold_functions.deploy.handlers",
    events=("sixfold_events.types.deploy",),
    topics="sixfold_functions.deploy.topics:TOPICS",
    routes="sixfold_functions.deploy.routes:routes",
    panels=("sixfold_functions.deploy.api.panels:panel",),
    commands="sixfold_functions.deploy.cli.main:app",
    security_warning="sixfold_functions.sandbox:security_warning",
)

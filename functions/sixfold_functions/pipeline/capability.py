"""Registers the capability `pipeline`."""

from __future__ import annotations

from sixfold.capability import Capability

capability = Capability(
    name="pipeline",
    summary="Pipelines that build and deploy pushed commits",
    needs=("git", "iam"),
    extra="services",
    needs_linux=True,
    handlers="sixfold_functions.pipeline.handlers",
    events=("sixfold_events.types.pipeline",),
    topics="sixfold_functions.pipeline.topics:TOPICS",
    routes="sixfold_functions.pipeline.routes:routes",
    panels=("sixfold_functions.pipeline.panels:panel",),
    commands="sixfold_functions.pipeline.cli.main:app",
    security_warning="sixfold_functions.pipeline.build.build_user:get_isolation_warning",
)

"""Registers the capability `schema_registry`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="schema_registry",
    summary="Schema registry, compatible with Confluent's clients",
    extra="services",
    events=("sixfold_events.types.schema_registry",),
    topics="sixfold_functions.schema_registry.topics:TOPICS",
    stores=(Store("topic", "registry.state", "one record for each schema and subject"),),
    routes="sixfold_functions.schema_registry.routes:routes",
    in_every_zone=True,
)

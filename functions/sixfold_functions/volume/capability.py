"""Registers the capability `volume`."""

from __future__ import annotations

from sixfold.capability import Capability, Format

capability = Capability(
    name="volume",
    summary="A volume of six copies with a write quorum of four",
    needs=("iam", "kms"),
    extra="services",
    handlers="sixfold_functions.volume.handlers",
    events=("sixfold_events.types.volume",),
    topics="sixfold_functions.volume.topics:DEFAULT_SPECS",
    routes="sixfold_functions.volume.metrics:routes",
    panels=("sixfold_functions.volume.panels:panel",),
    commands="sixfold_functions.volume.cli:app",
    formats=(
        Format(
            name="volume.segments",
            summary="Logs of storage nodes",
            version=3,
            oldest=2,
            probe="sixfold_functions.volume.storage.segment_cipher:versions",
            path="volume",
        ),
        Format(
            name="volume.backups",
            summary="Backups of volumes",
            version=1,
            probe="sixfold_functions.volume.backup.object_format:list_format_versions",
            path="backups",
        ),
    ),
    in_every_zone=True,
    home_only=("volume.storage", "volume.backup"),
)

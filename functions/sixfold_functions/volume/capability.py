"""Registers the capability `volume`."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Service
from sixfold_functions.volume.protocol import placement

capability = Capability(
    name="volume",
    summary="A volume of six copies with a write quorum of four",
    needs=("iam", "kms"),
    extra="services",
    functions=("sixfold_functions.volume.handlers",),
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
            probe="sixfold_functions.volume.backup.object_format:versions",
            path="backups",
        ),
    ),
    in_every_zone=True,
    home_only=("volume.storage", "volume.backup"),
    services=(
        Service(
            name="volume.storage",
            run="sixfold_functions.volume.services:run_storage",
            summary="Storage node: keeps one of the six copies of a volume",
            options=("volume", "node"),
            settings=("kms-key", "kms-role", "kms-token-file", "gateway-url", "scrub-mb-per-s"),
            instances=tuple({"node": node} for node in placement.NODES),
            current="sixfold_functions.volume.discovery:current",
        ),
        Service(
            name="volume.writer",
            run="sixfold_functions.volume.services:run_writer",
            summary="Writer of a volume: appends what other processes request",
            options=("volume",),
        ),
        Service(
            name="volume.backup",
            run="sixfold_functions.volume.services:run_backup",
            summary="Continuous backup of a volume, to a directory or an object store",
            options=("volume", "to", "retention-days"),
        ),
    ),
)

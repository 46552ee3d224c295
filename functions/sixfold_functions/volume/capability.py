"""Registers the capability `volume`."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Store

capability = Capability(
    name="volume",
    summary="A volume of six copies with a write quorum of four",
    needs=("iam", "kms"),
    extra="services",
    stores=(
        Store(
            "directory",
            "volume",
            "each volume's records, until its retention (`sixfold volume retain`) removes them",
            grows=True,
        ),
        Store("directory", "backups", "each volume's backup, for its retention", grows=True),
        Store("topic", "volume.keys*", "one record for each data key"),
        Store("topic", "system.zones", "one record for each zone, and a few for each database"),
        Store("topic", "volume.locations*", "one record for each node"),
        Store("topic", "volume.membership*", "a few records for each replaced node"),
        Store("topic", "volume.retention*", "a few records for each volume"),
        Store("topic", "volume.status*", "one record for each volume"),
        Store("table", "volume.tracker/volumes", "one row for each volume"),
    ),
    handlers="sixfold_functions.volume.handlers",
    events=("sixfold_events.types.volume", "sixfold_events.types.zones"),
    topics="sixfold_functions.volume.topics:TOPICS",
    routes="sixfold_functions.volume.routes:routes",
    panels=("sixfold_functions.volume.panels:panel",),
    commands="sixfold_functions.volume.cli:app",
    formats=(
        Format(
            name="volume.segments",
            summary="Logs of storage nodes",
            version=2,
            probe="sixfold_functions.volume.checks:list_segment_versions",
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
    home_only=("volume.backup",),
    sync_zone="sixfold_functions.volume.handlers:sync_zone",
    state_files=(
        "sixfold_functions.volume.backup.relocation:EPOCH",
        "sixfold_functions.volume.backup.relocation:PENDING_MOVE",
        "sixfold_functions.volume.backup.system:RESTORE_REQUEST",
        "sixfold_functions.volume.settings:BACKUP_URLS",
        "sixfold_functions.volume.settings:DEFAULT_URLS",
        "sixfold_functions.volume.settings:HOME_STORE",
        "sixfold_functions.volume.settings:STORE_NOTE",
    ),
    bus_checks={"volume-keys": "sixfold_functions.volume.checks:check_keys"},
    work_checks={"volume-quorum": "sixfold_functions.volume.checks:check_quorum"},
    deep_checks={
        "volumes": "sixfold_functions.volume.checks:check_nodes",
        "volume-backups": "sixfold_functions.volume.checks:check_backups",
    },
)

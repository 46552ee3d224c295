"""Registers the capability `backup`."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Store

_SUMMARY = "Back up and restore the system, or its home zone"

capability = Capability(
    name="backup",
    summary=_SUMMARY,
    needs=("volume",),
    extra="services",
    stores=(
        Store("directory", "backup", "settings, status, and a journal since the last daily full copy"),
        Store("topic", "system.secret-changes", "on Kafka, one record for each file of a secret that has changed"),
    ),
    topics="sixfold_functions.backup.topics:TOPICS",
    handlers="sixfold_functions.backup.handlers",
    routes="sixfold_functions.backup.routes:routes",
    commands="sixfold_functions.backup.cli:app",
    command_groups={"zones": ("sixfold_functions.backup.cli:zones_app", _SUMMARY)},
    zone_commands=("backup restore", "backup verify", "zones"),
    zone_member="sixfold_functions.shared.zones.zone_member:ZoneMember",
    zone_forwarding="sixfold_functions.shared.zones.forwarding",
    zone_files="sixfold_functions.shared.zones.home_files",
    zone_invoke="sixfold_functions.shared.zones.home_zone:invoke",
    zone_check="sixfold_functions.shared.zones.zone_check:check_zones",
    checks={"backup": "sixfold_functions.backup.checks:problems"},
    formats=(
        Format(
            name="backup",
            summary="Backup of the whole system",
            version=1,
            probe="sixfold_functions.backup.checks:versions",
            path="backup/settings.json",
            is_outside=True,
        ),
    ),
    state_files=(
        "sixfold_functions.backup.settings:SETTINGS",
        "sixfold_functions.backup.settings:STATUS",
        "sixfold_functions.shared.zones.zone_member:GENERATION",
    ),
)

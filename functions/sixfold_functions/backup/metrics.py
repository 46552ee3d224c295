"""Reports the age of the backup as a metric at the gateway's path `/metrics`."""

from __future__ import annotations

from collections.abc import Sequence

from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.telemetry.metrics import Metric, Sample
from sixfold_functions.backup import settings

AGE = Metric("sixfold_backup_age_seconds", "gauge", "Age of the system's last backed-up second; normally below 10.")
METRICS = (AGE,)


async def collect_samples(process: Process) -> Sequence[Sample]:
    """Returns the metric for the age of the backup; nothing while the backup is turned off.

    The age also grows while the backup service is down.
    """
    backup_settings = settings.read(process.data_dir)
    if backup_settings is None:
        return []
    status = settings.read_status(process.data_dir)
    return [Sample(AGE.name, {}, settings.compute_age_s(backup_settings, status, clocks.now_ms(process.clock)))]

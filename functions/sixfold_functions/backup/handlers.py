"""The service that backs up the whole system."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sixfold import service
from sixfold_functions.shared.zones import home_files

if TYPE_CHECKING:  # every command that reads events imports this module
    from sixfold.process import Process


@service(name="backup", reads="*", settings_file=home_files.BACKUP_SETTINGS)
async def back_up(process: Process) -> None:
    """Backs up the whole system continuously. Runs after `sixfold backup start`."""
    from sixfold_functions.backup import service as backup_service

    await backup_service.run(process)

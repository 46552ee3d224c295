"""The topics of the backup."""

from __future__ import annotations

from sixfold_functions.shared import secret_changes

TOPICS = (secret_changes.TOPIC,)

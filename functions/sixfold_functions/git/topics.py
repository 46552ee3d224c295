"""Settings of the git topics that differ from the defaults."""

from __future__ import annotations

from sixfold_functions.git import catalog
from sixfold_functions.git.model import statuses

TOPICS = (catalog.STORE.topic, statuses.TOPIC)

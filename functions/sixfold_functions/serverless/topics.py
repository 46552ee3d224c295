"""Settings of the serverless topics that differ from the defaults."""

from __future__ import annotations

from sixfold_functions.serverless.catalog import OBJECT_STORE, STATUS, STORE

TOPICS = (STORE.topic, STATUS.topic, OBJECT_STORE.topic)

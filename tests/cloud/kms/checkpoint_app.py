"""The function that signs checkpoints as an app of its own: every twenty links, or after a moment."""

from __future__ import annotations

import dataclasses

from sixfold import App, Batch
from sixfold_functions.kms import handlers

checkpoint = dataclasses.replace(handlers.checkpoint, name="test.checkpoint", batch=Batch(size=20, window_s=0.1))
app = App("checkpoints", (checkpoint,))

"""The input of the renderer's process."""

from __future__ import annotations

import msgspec

from sixfold.dashboard.blocks import Link


class Job(msgspec.Struct, kw_only=True):
    """A text to render as Markdown, or else as source code in the language that its path names."""

    path: str
    text: str
    is_markdown: bool
    root: Link
    """The page of the root directory at the same revision. Relative links are based on it."""
    cpu_s_max: float = 5.0
    output_bytes_max: int = 4 << 20

"""The files that `sixfold init` and `sixfold generate` write, in the syntax of `string.Template`."""

from __future__ import annotations

import string
from collections.abc import Mapping
from pathlib import Path


def render(name: str, values: Mapping[str, object]) -> str:
    """Returns the text of the file `NAME.tmpl` in this directory, with `values` filled in."""
    text = Path(__file__).with_name(f"{name}.tmpl").read_text(encoding="utf-8")
    return string.Template(text).substitute(values)

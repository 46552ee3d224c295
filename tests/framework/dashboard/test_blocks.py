"""The server and the page's script agree on the kinds of blocks and cells."""

from __future__ import annotations

import re
from pathlib import Path

from sixfold.dashboard import blocks

SCRIPT = Path(blocks.__file__).with_name("static") / "blocks.js"


def test_the_script_renders_every_kind() -> None:
    """A kind is derived from its class's name, so renaming a class changes it."""
    kinds = {cls.__struct_config__.tag for cls in blocks._Tagged.__subclasses__()}
    tables = re.findall(r"const (?:CELLS|BLOCKS) = \{\n(.*?)\n\};", SCRIPT.read_text(), re.DOTALL)
    renderers = set(re.findall(r"^  (\w+)\b", "\n".join(tables), re.MULTILINE))
    assert kinds == renderers

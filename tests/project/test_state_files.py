"""`sixfold doctor --deep` knows every kind of state file."""

from __future__ import annotations

import re

from tests.support.checkout import ROOT

from sixfold import capability
from sixfold.files import state_file

DECLARATION = re.compile(r"^(\w+)(?:: .*)? = (?:state_file\.)?StateFile[(\[]", re.MULTILINE)


def test_each_declared_state_file_is_registered() -> None:
    declared = {
        f"{'.'.join(path.relative_to(ROOT / top).with_suffix('').parts)}:{name}"
        for top in ("runtime", "functions")
        for path in (ROOT / top).rglob("*.py")
        for name in DECLARATION.findall(path.read_text())
    }
    of_capabilities = [reference for provider in capability.discover() for reference in provider.state_files]
    assert declared == {*state_file.RUNTIME, *of_capabilities}

"""Runs the Sixfold of any checkout with the packages of this environment."""

from __future__ import annotations

import atexit
import functools
import shutil
import tempfile
import tomllib
from pathlib import Path

from sixfold import capability


@functools.cache
def list_import_paths(checkout: Path) -> tuple[str, ...]:
    """Returns the entries of PYTHONPATH for the code of `checkout`, and for its own list of capabilities."""
    project = tomllib.loads((checkout / "pyproject.toml").read_text())["project"]
    directory = tempfile.mkdtemp(prefix="sixfold-checkout-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)

    # It hides the metadata of the installed version, which may name modules that `checkout` lacks.
    metadata = Path(directory) / f"sixfold-{project['version']}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: sixfold\nVersion: {project['version']}\n")
    entries = [f"{name} = {value}\n" for name, value in project["entry-points"][capability.GROUP].items()]
    (metadata / "entry_points.txt").write_text(f"[{capability.GROUP}]\n{''.join(entries)}")
    return (*(str(checkout / name) for name in ("runtime", "events", "functions")), directory)

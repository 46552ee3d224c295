"""Small projects and wheels for the tests of released functions. They need no package index."""

from __future__ import annotations

import io
import textwrap
import uuid
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from sixfold.process import Process
from sixfold_functions.serverless.build import archive, objects
from sixfold_functions.serverless.model import Configuration, Version

LOCAL_INDEX = "--no-index\n--find-links wheels\n"
"""The start of a `requirements.txt` whose packages are in the project."""


def build_wheel(
    name: str, version: str, requires: Sequence[str] = (), files: Mapping[str, str] | None = None
) -> dict[str, bytes]:
    """Returns a wheel by its path in a project. Its module `name` has the attribute `VERSION`."""
    info = f"{name}-{version}.dist-info"
    requirements = "".join(f"Requires-Dist: {requirement}\n" for requirement in requires)
    members = {
        f"{name}.py": f"VERSION = {version!r}\n",
        **(files or {}),
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirements}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    members[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in (*members, f"{info}/RECORD"))
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as wheel:
        for path, text in members.items():
            wheel.writestr(zipfile.ZipInfo(path), text)
    return {f"wheels/{name}-{version}-py3-none-any.whl": buffer.getvalue()}


def write_files(directory: Path, files: Mapping[str, str | bytes]) -> Path:
    """Writes `files` into `directory`, and returns it. Text loses its common indentation."""
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(textwrap.dedent(content).encode() if isinstance(content, str) else content)
    return directory


async def store_version(
    process: Process,
    files: Mapping[str, str | bytes],
    *,
    application: str = "shop",
    entry_point: str = "app.py",
    runtime: str = "",
) -> Version:
    """Packs and stores a project, and returns a version that is not checked and not in the catalog."""
    directory = write_files(process.data_dir / "projects" / uuid.uuid4().hex, {entry_point: "", **files})
    packed = archive.pack(directory / entry_point, root=directory)
    return Version(
        id=uuid.uuid4().hex,
        application=application,
        application_id=f"id-{application}",
        number=1,
        code=await objects.store_code(process, f"id-{application}", packed.data, packed.entry_point),
        configuration=Configuration(runtime=runtime),
        created_at_ms=0,
    )


PRIVATE = {
    *(".env", ".sixfold/kms/root", "a [1]/.env.local", "a [1]/__pycache__/b.pyc"),
    *("env/pyvenv.cfg", "old/formats.json", "old/run/a", "old/kms/root"),
}
PUBLIC = {"app.py", ".env.example", "a [1]/b", "environment/run/a"}
LEFT_OUT = "Left out: .env, .sixfold, env, old, a [1]/.env.local\n"
"""Files that no command ships, similar ones that each command ships, and the message about the former."""

"""Packs the installed Sixfold into a wheel, without a build tool, a source tree or a network.

Source: https://packaging.python.org/en/latest/specifications/binary-distribution-format/
"""

from __future__ import annotations

import base64
import csv
import hashlib
import importlib.metadata
import importlib.util
import io
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from sixfold.errors import SixfoldError

_MODULES = ("sixfold", "sixfold_events", "sixfold_functions", "pytest_sixfold")
"""The top-level packages and modules of the distribution. An editable installation has no list of them."""
_METADATA_FILES = ("METADATA", "entry_points.txt", "licenses/LICENSE")
_TAG = "py3-none-any"
_FILE_MODE = 0o100644


class Wheel(NamedTuple):
    """A wheel in memory."""

    filename: str
    content: bytes


def build() -> Wheel:
    """Returns a wheel of the code that is running. The same installation gives the same bytes.

    Raises SixfoldError if a part of the installation is missing.
    """
    distribution = importlib.metadata.distribution("sixfold")
    stem = f"sixfold-{distribution.version}"
    files = {name: path.read_bytes() for module in _MODULES for name, path in _list_files(module)}
    for name in _METADATA_FILES:
        text = distribution.read_text(name)
        if text is None:
            raise _incomplete_error(f"the metadata file {name}")
        files[f"{stem}.dist-info/{name}"] = text.encode()
    wheel_metadata = f"Wheel-Version: 1.0\nGenerator: sixfold\nRoot-Is-Purelib: true\nTag: {_TAG}\n"
    files[f"{stem}.dist-info/WHEEL"] = wheel_metadata.encode()
    record_name = f"{stem}.dist-info/RECORD"
    files[record_name] = _format_record(files, record_name)

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)  # has a fixed date
            entry.external_attr = _FILE_MODE << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return Wheel(f"{stem}-{_TAG}.whl", buffer.getvalue())


def _list_files(module: str) -> Iterator[tuple[str, Path]]:
    """Yields the files of a top-level module or package, each with its name in the wheel."""
    spec = importlib.util.find_spec(module)
    if spec is None or spec.origin is None:
        raise _incomplete_error(f"the module {module}")
    origin = Path(spec.origin)
    if spec.submodule_search_locations is None:
        yield origin.name, origin
        return
    for path in sorted(origin.parent.rglob("*")):
        relative = path.relative_to(origin.parent.parent)
        is_ignored = any(part == "__pycache__" or part.startswith(".") for part in relative.parts)
        if path.is_file() and not is_ignored:
            yield relative.as_posix(), path


def _format_record(files: dict[str, bytes], record_name: str) -> bytes:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
        writer.writerow((name, f"sha256={digest}", len(content)))
    writer.writerow((record_name, "", ""))
    return text.getvalue().encode()


def _incomplete_error(part: str) -> SixfoldError:
    return SixfoldError(f"expected a complete installation of Sixfold, but {part} is missing; install Sixfold again")

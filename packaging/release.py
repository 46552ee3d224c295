"""`make release`: builds the sdist, the wheel and the SBOM of the last commit into a directory, with their checksums.

The same commit gives the same bytes, wherever and whenever it is built. Files that are not committed are not used.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import uuid
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
LOCKED = re.compile(r"^([a-z0-9-]+)==(\S+)(?: ; (.+))? \\$", re.MULTILINE)
VENDOR_LIST = "runtime/sixfold/dashboard/static/vendor/README.txt"
VENDORED = re.compile(r"^\S+\.js +(\S+) (\d+\.\d+\.\d+)", re.MULTILINE)


def sbom(source: Path, wheel_sha256: str) -> dict[str, Any]:
    """The bill of materials in CycloneDX 1.6: Sixfold, the JavaScript in its wheel, and its image's Python packages."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    own_component = {
        **_component(project["name"], project["version"]),
        "type": "application",
        "description": project["description"],
        "licenses": [{"expression": project["license"]}],
        "hashes": [{"alg": "SHA-256", "content": wheel_sha256}],
    }
    locked = LOCKED.findall((source / "requirements.lock").read_text())
    components = [_component(*fields) for fields in locked]
    extras = project["optional-dependencies"]
    requirements = [*project["dependencies"], *extras["gateway"], *extras["services"]]
    direct = {re.sub(r"[_.]", "-", re.split(r"[^\w.-]", text)[0].lower()) for text in requirements}
    needed = [component["bom-ref"] for component in components if component["name"] in direct]
    vendored = [_vendored(*fields) for fields in VENDORED.findall((source / VENDOR_LIST).read_text())]
    components += vendored
    needed += [component["bom-ref"] for component in vendored]
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, f"{wheel_sha256}{locked}").urn,
        "version": 1,
        "metadata": {"component": own_component},
        "components": components,
        "dependencies": [{"ref": own_component["bom-ref"], "dependsOn": needed}],
    }


def _component(name: str, version: str, marker: str = "") -> dict[str, Any]:
    url = f"pkg:pypi/{name}@{version}"
    only_if = {"properties": [{"name": "sixfold:marker", "value": marker}]} if marker else {}
    return {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url, **only_if}


def _vendored(name: str, version: str) -> dict[str, Any]:
    url = f"pkg:npm/{name.replace('@', '%40')}@{version}"
    return {**_component(name, version), "bom-ref": url, "purl": url, "licenses": [{"license": {"id": "MIT"}}]}


def build(directory: Path) -> list[Path]:
    """Builds the release into `directory`. Returns its files. Raises CalledProcessError."""
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch) / "source"
        built = Path(scratch) / "built"
        source.mkdir()
        archive = subprocess.check_output(["git", "-c", "core.autocrlf=false", "archive", "HEAD"], cwd=ROOT)
        subprocess.run(["tar", "--extract", "--directory", source], input=archive, check=True)
        # Without this variable, hatchling gives all files one fixed time.
        environment = {name: value for name, value in os.environ.items() if name != "SOURCE_DATE_EPOCH"}
        command = [sys.executable, "-m", "hatchling", "build", "--directory", str(built)]
        subprocess.run(command, cwd=source, env=environment, stdout=subprocess.DEVNULL, check=True)
        files = {path.name: path.read_bytes() for path in built.iterdir()}
        [wheel] = [name for name in files if name.endswith(".whl")]
        bill = sbom(source, hashlib.sha256(files[wheel]).hexdigest())
    files["-".join(wheel.split("-")[:2]) + ".cdx.json"] = f"{json.dumps(bill, indent=2)}\n".encode()
    files["requirements.lock"] = subprocess.check_output(["git", "show", "HEAD:requirements.lock"], cwd=ROOT)
    sums = [f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in sorted(files.items())]
    files["SHA256SUMS"] = "".join(sums).encode()
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return [directory / name for name in sorted(files)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    try:
        sys.stdout.writelines(f"{path}\n" for path in build(parser.parse_args().directory))
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error} Expected a clone of Sixfold in {ROOT}, after `make setup`.")

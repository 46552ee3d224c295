"""`make release`: builds the sdist, the wheel, the SBOM and the image of the last commit into a directory.

Except for the image, the same commit gives the same bytes, wherever and whenever it is built. Files that are not
committed are not used.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import urllib.parse
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
LOCK = "packaging/requirements.lock"
LOCKED = re.compile(r"^([a-z0-9-]+)==(\S+)(?: ; (.+))? \\$", re.MULTILINE)
ENGINES = ("docker", "podman")
VENDOR_LIST = "runtime/sixfold/dashboard/static/vendor/README.txt"
VENDORED = re.compile(r"^\S+\.js +(\S+) (\d+\.\d+\.\d+)", re.MULTILINE)
CODE_OR_LINK = re.compile(
    r"""
    (?P<code> ^```.*?^``` | `[^`]+` )
    | (?P<image>!)? \[ (?P<text> (?: `[^`]+` | [^][`] )* ) \] \( (?P<target>[^\s)]+) \)
    """,
    re.MULTILINE | re.DOTALL | re.VERBOSE,
)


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
    locked = LOCKED.findall((source / LOCK).read_text())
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


def export_commit(source: Path) -> str:
    """Writes the files of the last commit into the directory `source`. Returns the commit's id."""
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
    options = ["-c", "core.autocrlf=false", "-c", "tar.umask=022"]
    archive = subprocess.check_output(["git", *options, "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--same-permissions", "--directory", source], input=archive, check=True)
    return commit


def resolve_links(readme: str, repository_url: str | None, commit: str) -> str:
    """Returns the Markdown `readme` without relative links, which lead nowhere on a package index.

    They point to the files of `commit` at `repository_url`, in GitHub's layout. Without a URL, a link becomes its text,
    and a picture is left out.
    """

    def resolve(match: re.Match[str]) -> str:
        if match["code"] or urllib.parse.urlsplit(match["target"]).scheme:
            return match[0]
        if repository_url is None:
            return "" if match["image"] else match["text"]

        view = "raw" if match["image"] else "blob"
        readme_url = f"{repository_url.rstrip('/')}/{view}/{commit}/README.md"
        url = urllib.parse.urljoin(readme_url, match["target"])
        return f"{match['image'] or ''}[{match['text']}]({url})"

    return CODE_OR_LINK.sub(resolve, readme)


def prepare_readme(source: Path, commit: str) -> None:
    """Rewrites the README in `source` for a package index, with the repository that its `pyproject.toml` names."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    repository_url = project.get("urls", {}).get("Repository")
    if repository_url is None:
        sys.stderr.write(
            "pyproject.toml names no repository, so the README of the packages has no links to files and no pictures. "
            'Before you publish them, commit `urls.Repository = "URL"` in its table [project].\n'
        )
    readme = source / "README.md"
    readme.write_text(resolve_links(readme.read_text("utf-8"), repository_url, commit), "utf-8")


def build_packages(source: Path, directory: Path) -> list[Path]:
    """Builds all but the image into `directory`. Returns the files. Raises CalledProcessError."""
    with tempfile.TemporaryDirectory() as scratch:
        built = Path(scratch)
        # Without this variable, hatchling gives all files one fixed time.
        environment = {name: value for name, value in os.environ.items() if name != "SOURCE_DATE_EPOCH"}
        command = [sys.executable, "-m", "hatchling", "build", "--directory", str(built)]
        subprocess.run(command, cwd=source, env=environment, stdout=subprocess.DEVNULL, check=True)
        files = {path.name: path.read_bytes() for path in built.iterdir()}
        [wheel] = [name for name in files if name.endswith(".whl")]
        bill = sbom(source, hashlib.sha256(files[wheel]).hexdigest())
    files["-".join(wheel.split("-")[:2]) + ".cdx.json"] = f"{json.dumps(bill, indent=2)}\n".encode()
    files["requirements.lock"] = (source / LOCK).read_bytes()
    sums = [f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in sorted(files.items())]
    files["SHA256SUMS"] = "".join(sums).encode()
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return [directory / name for name in sorted(files)]


def find_engine(engines: Sequence[str]) -> str:
    """Returns the first of the container `engines` that responds. Exits if there is none."""
    problems = []
    for engine in engines:
        if shutil.which(engine) is None:
            problems.append(f"{engine} is not installed")
        elif subprocess.run([engine, "info"], capture_output=True, check=False).returncode:
            problems.append(f"`{engine} info` fails")
        else:
            return engine
    sys.exit(
        f"Expected a container engine for the image, but {' and '.join(problems)}. Install or start one, or build the "
        "other files with: make release IMAGE=no"
    )


def build_image(engine: str, source: Path, commit: str, directory: Path) -> list[Path]:
    """Builds the image `sixfold:VERSION`. Returns its archive and checksum in `directory`. Exits if the engine fails."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    version = project["version"]
    tag = f"sixfold:{version}"
    labels = {"title": project["name"], "version": version, "revision": commit, "licenses": project["license"]}
    options = [f"--label=org.opencontainers.image.{name}={value}" for name, value in labels.items()]
    if base_image := os.environ.get("SIXFOLD_PYTHON_IMAGE"):
        options.append(f"--build-arg=PYTHON_IMAGE={base_image}")

    archive = directory / f"sixfold-{version}.image.tar"
    archive.unlink(missing_ok=True)  # podman does not replace an archive
    build = ["build", "--file=packaging/Containerfile", f"--tag={tag}", *options, "."]
    save = ["save", f"--output={archive.resolve()}", tag]
    for arguments in (build, save):
        if subprocess.run([engine, *arguments], cwd=source, stdout=sys.stderr, check=False).returncode:
            sys.exit(f"`{engine} {arguments[0]}` failed, so the release has no image; its output is above.")

    with archive.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    checksum = directory / f"{archive.name}.sha256"
    checksum.write_text(f"{digest}  {archive.name}\n")
    return [archive, checksum]


def build_release(directory: Path, engines: Sequence[str]) -> list[Path]:
    """Builds the release into `directory`; without `engines`, no image. Returns its files. Raises CalledProcessError."""
    engine = find_engine(engines) if engines else None
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch)
        commit = export_commit(source)
        prepare_readme(source, commit)
        paths = build_packages(source, directory)
        if engine is not None:
            paths += build_image(engine, source, commit, directory)
    return paths


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--image", choices=["yes", "no", *ENGINES], default="yes")
    parsed = parser.parse_args()
    candidates = {"yes": ENGINES, "no": ()}.get(parsed.image, (parsed.image,))
    try:
        sys.stdout.writelines(f"{path}\n" for path in build_release(parsed.directory, candidates))
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error} Expected a clone of Sixfold in {ROOT}, after `make setup`.")

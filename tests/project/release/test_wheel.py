"""The files of a release are complete and reproducible, and run a function. `test_containers.py` runs the image."""

from __future__ import annotations

import hashlib
import json
import re
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import jsonschema
import pytest
from markdown_it import MarkdownIt
from referencing import Registry, Resource
from tests.conftest import missing
from tests.project.release.test_core import Installation
from tests.project.test_lock import IMAGE, versions
from tests.support import npm, releases
from tests.support.releases import ROOT, run

PACKAGES = (ROOT / "runtime/sixfold", ROOT / "events/sixfold_events", ROOT / "functions/sixfold_functions")
RELEASE = runpy.run_path(str(ROOT / "packaging" / "release.py"))
REPOSITORY_URL = "https://example.org/team/sixfold"


def list_targets(markdown: str) -> list[str]:
    """Returns the target of each link and picture of the rendered `markdown`, also of those that are written in HTML."""
    html = MarkdownIt().enable("table").render(markdown)
    return re.findall(r"""<\w+ [^>]*?\b(?:href|src|srcset)=["']([^"']*)""", html)


def list_relative_targets(markdown: str) -> list[str]:
    return [target for target in list_targets(markdown) if not re.match(r"https?://", target)]


def read_description(wheel: Path) -> str:
    """Returns the text that a package index shows for `wheel`."""
    with zipfile.ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith(".dist-info/METADATA")]
        return archive.read(name).decode().partition("\n\n")[2]


def test_the_wheel_has_every_file_of_the_three_packages_the_pytest_plugin_and_no_other(tmp_path: Path) -> None:
    """Also schemas, samples, `py.typed` and the dashboard's files; nothing called events, functions or tests."""
    expected = {
        str(path.relative_to(package.parent))
        for package in PACKAGES
        for path in package.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    with zipfile.ZipFile(releases.build_wheel(ROOT, tmp_path)) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == {*expected, "pytest_sixfold.py"}
    assert {f"{package.name}/py.typed" for package in PACKAGES} <= expected


def test_each_link_of_the_readme_leads_from_a_package_index_to_a_file_of_the_commit(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text(f'[project]\nurls.Repository = "{REPOSITORY_URL}"\n')
    readme = (ROOT / "README.md").read_text()
    (tmp_path / "README.md").write_text(readme)
    RELEASE["prepare_readme"](tmp_path, "c0ffee")

    published = (tmp_path / "README.md").read_text()
    assert list_relative_targets(published) == [], "write each link as [TEXT](TARGET)"
    paths = re.findall(rf"{REPOSITORY_URL}/(?:blob|raw)/c0ffee/([^#\s]+)", " ".join(list_targets(published)))
    assert len(paths) == len(list_relative_targets(readme)) > 0
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(
    ("markdown", "with_repository", "without_repository"),
    [
        ("[`a[0]`](docs/a.md#b)", "[`a[0]`](URL/blob/c0ffee/docs/a.md#b)", "`a[0]`"),
        ("![A picture](docs/a.webp)", "![A picture](URL/raw/c0ffee/docs/a.webp)", ""),
        ("[below](#services)", "[below](URL/blob/c0ffee/README.md#services)", "below"),
    ],
)
def test_a_relative_link_gets_the_repository_or_is_removed(
    markdown: str, with_repository: str, without_repository: str
) -> None:
    expected = with_repository.replace("URL", REPOSITORY_URL)
    assert RELEASE["resolve_links"](markdown, f"{REPOSITORY_URL}/", "c0ffee") == expected
    assert RELEASE["resolve_links"](markdown, None, "c0ffee") == without_repository


@pytest.mark.parametrize("markdown", ["[Kafka](https://kafka.apache.org)", "`a[0](b)`", "```python\n\na[0](b)\n```"])
@pytest.mark.parametrize("repository_url", [REPOSITORY_URL, None])
def test_code_and_absolute_links_of_the_readme_do_not_change(markdown: str, repository_url: str | None) -> None:
    assert RELEASE["resolve_links"](markdown, repository_url, "c0ffee") == markdown


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """What `make release` builds in two clones, with another path, umask, time zone and locale, and a stray file."""
    if not (ROOT / ".git").exists():
        missing("a release is built from a commit, and this is no working copy of git")
    directory = tmp_path_factory.mktemp("release")
    commit = run("git", "rev-parse", "HEAD").strip()
    others = {"TZ": "Asia/Tokyo", "LC_ALL": "C", "SOURCE_DATE_EPOCH": "1000000000"}
    for name, umask, variables in (("one", "022", {}), ("another one", "077", others)):
        clone = directory / name
        run("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, clone)
        run("git", "update-ref", "HEAD", commit, cwd=clone)
        shutil.copytree(ROOT / "packaging", clone / "packaging")
        (clone / "runtime" / "sixfold").mkdir(parents=True)
        (clone / "runtime" / "sixfold" / "stray.py").write_text(f"# {name}")
        script = f'umask {umask}; "$0" packaging/release.py dist --image=no'
        run("sh", "-c", script, sys.executable, cwd=clone, **variables)
    return [directory / "one" / "dist", directory / "another one" / "dist"]


@pytest.mark.slow
def test_two_builds_of_a_commit_are_the_same_bytes(built: list[Path]) -> None:
    first, other = ((directory / "SHA256SUMS").read_text() for directory in built)
    assert first == other
    assert sorted(Path(name).suffix for name in first.split()[1::2]) == [".gz", ".json", ".lock", ".whl"]
    for directory in built:
        run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=directory)


@pytest.mark.slow
def test_the_description_of_the_wheel_has_no_relative_link(built: list[Path]) -> None:
    [wheel] = built[0].glob("*.whl")
    description = read_description(wheel)
    assert description.startswith("# Sixfold")
    assert list_relative_targets(description) == []


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["*.whl", "*.tar.gz"])
def test_each_package_installs_and_runs_the_readmes_function(built: list[Path], pattern: str, tmp_path: Path) -> None:
    [package] = built[0].glob(pattern)
    if package.suffix != ".whl":  # as an installer does, but with the locked hatchling
        uv = Path(sys.executable).with_name("uv")
        options = ("--wheel", "--no-build-isolation", "--offline", "--no-cache", "--python", sys.executable)
        run(uv, "build", *options, "--out-dir", tmp_path / "dist", package, cwd=tmp_path)
        [package] = tmp_path.glob("dist/*.whl")
        assert package.read_bytes() == (built[0] / package.name).read_bytes()
    installation = Installation(tmp_path, package, releases.requirements())
    assert releases.PROJECT["version"] in installation.run("--version")
    try:
        installation.run("run", "--detach", "app.py")
        assert '{"customer":"ada"}' in installation.publish_and_tail()
    finally:
        installation.call("down")


def test_a_release_without_a_container_engine_builds_nothing_and_says_what_to_do(tmp_path: Path) -> None:
    command = [sys.executable, "packaging/release.py", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "make release IMAGE=no" in result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_sbom_is_valid_cyclonedx_and_names_the_wheel_and_every_locked_package(built: list[Path]) -> None:
    try:
        schemas = npm.package("@cyclonedx/cyclonedx-library", "8.0.0") / "res" / "schema"
    except npm.NoPackageError as error:
        missing(str(error))
    parts = {path.name: json.loads(path.read_bytes()) for path in schemas.glob("*.schema.json")}
    registry: Registry[object] = Registry().with_resources(
        (f"http://cyclonedx.org/schema/{name}", Resource.from_contents(schema)) for name, schema in parts.items()
    )
    [bill], [wheel] = (built[0].glob(pattern) for pattern in ("*.cdx.json", "*.whl"))
    sbom = json.loads(bill.read_bytes())
    jsonschema.Draft7Validator(parts["bom-1.6.SNAPSHOT.schema.json"], registry=registry).validate(sbom)
    assert sbom["metadata"]["component"]["hashes"][0]["content"] == hashlib.sha256(wheel.read_bytes()).hexdigest()
    locked = versions(str(built[0] / IMAGE))
    scripts = {
        component["purl"].rpartition("@")[0]
        for component in sbom["components"]
        if component["purl"].startswith("pkg:npm/")
    }
    assert scripts == {"pkg:npm/%40dagrejs/dagre", "pkg:npm/uplot"}
    assert len(scripts) == sum(len(list(package.rglob("vendor/*.js"))) for package in PACKAGES)
    assert {
        (component["name"], component["version"])
        for component in sbom["components"]
        if component["purl"].startswith("pkg:pypi/")
    } == {(name, version) for name, locked_versions in locked.items() for version in locked_versions}
    assert len(sbom["dependencies"][0]["dependsOn"]) > 20

"""Builds images, and pushes them to the registry of a test cluster."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import httpx

ROOT = Path(__file__).parents[3]
CONTAINERS = ROOT / "tests" / "support" / "kafka" / "containers"
CONTAINERFILE = Path(__file__).with_name("Containerfile")
PYTHON_IMAGE = "localhost/sixfold-debian:2"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
REQUEST_TIMEOUT_S = 60
BUILD_TIMEOUT_S = 1800
"""The first build may have to create the image of Debian."""

SIXFOLD_SCRIPT = """#!/usr/local/bin/python3
import sys
from sixfold.cli.main import main
sys.exit(main())
"""
COMPILE_SCRIPT = """
import compileall, py_compile, sysconfig
target = sysconfig.get_path("purelib")
mode = py_compile.PycInvalidationMode.CHECKED_HASH
assert compileall.compile_dir("/code", ddir=target, quiet=1, workers=2, invalidation_mode=mode)
print(target)
"""
"""Runs in the image, whose Python may differ from that of the tests. Prints the directory of installed packages."""


class CommandError(Exception):
    """A program has failed. The message has its output."""


class Reference(NamedTuple):
    repository: str
    version: str
    """A tag or a digest."""

    @property
    def manifest_path(self) -> str:
        return f"{self.repository}/manifests/{self.version}"


def run(
    *command: str | Path,
    env: Mapping[str, str] | None = None,
    stdin: str = "",
    cwd: Path | None = None,
    timeout_s: float = BUILD_TIMEOUT_S,
) -> str:
    """Returns the standard output of a command. Raises CommandError."""
    result = subprocess.run(command, env=env, cwd=cwd, input=stdin, capture_output=True, text=True, timeout=timeout_s)
    if result.returncode != 0:
        words = " ".join(map(str, command))
        output = result.stdout[-2000:] + result.stderr[-4000:]
        raise CommandError(f"expected status 0 from `{words}`, found {result.returncode}:\n{output}")
    return result.stdout


class Registry:
    """A registry without TLS. An image is `NAME:TAG` or `NAME@DIGEST`, with or without the address in front."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._sixfold_images: dict[tuple[str, ...], str] = {}

    def qualify(self, image: str) -> str:
        """Returns the name by which a node pulls the image."""
        return f"{self.address}/{image.removeprefix(f'{self.address}/')}"

    def pin(self, image: str) -> str:
        """Returns `REGISTRY/NAME@sha256:…`, as in the `imageID` of a container."""
        reference = self._parse(image)
        with self._connect() as client:
            response = client.head(reference.manifest_path).raise_for_status()
        return self.qualify(f"{reference.repository}@{response.headers['docker-content-digest']}")

    def build(
        self, directory: Path, tag: str, build_args: Mapping[str, str] | None = None, *, file: Path | None = None
    ) -> str:
        """Builds the Containerfile of a directory with podman, and pushes the image. Returns its full name."""
        image = self.qualify(tag)
        options = [f"--build-arg={name}={value}" for name, value in (build_args or {}).items()]
        if file is not None:
            options.append(f"--file={file}")
        with _podman() as env:
            common = ["--layers", "--format=oci", "--network=host", "--tls-verify=false"]
            run("podman", "build", *common, *options, f"--tag={image}", directory, env=env)
            run("podman", "push", "--quiet", "--tls-verify=false", image, env=env)
        return image

    def derive(
        self,
        base: str,
        tag: str,
        files: Mapping[str, str | bytes] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> str:
        """Pushes `base` with more files and variables. Returns its full name.

        Relative paths start at the working directory of `base`. The same arguments give the same digest.
        """
        source = self._parse(base)
        target = self._parse(tag)
        with self._connect() as client:
            manifest = client.get(source.manifest_path).raise_for_status().json()
            config = client.get(f"{source.repository}/blobs/{manifest['config']['digest']}").raise_for_status().json()
            for layer in manifest["layers"]:
                mount = {"mount": layer["digest"], "from": source.repository}
                client.post(f"{target.repository}/blobs/uploads/", params=mount).raise_for_status()

            settings = config["config"]
            if files:
                layer = _upload(client, target.repository, _archive(files, settings.get("WorkingDir") or "/"))
                manifest["layers"].append({"mediaType": LAYER_TYPE, **layer})
                config["rootfs"]["diff_ids"].append(layer["digest"])
                config["history"].append({"created_by": "derive"})
            variables = dict(entry.split("=", 1) for entry in settings.get("Env", []))
            variables.update(env or {})
            settings["Env"] = [f"{name}={value}" for name, value in variables.items()]

            manifest["config"].update(_upload(client, target.repository, json.dumps(config).encode()))
            client.put(target.manifest_path, json=manifest, headers={"Content-Type": MANIFEST_TYPE}).raise_for_status()
        return self.qualify(tag)

    def sixfold_image(self, extras: Sequence[str] = ()) -> str:
        """Returns an image with Python and the Sixfold of this checkout, as it was at the first call.

        Its entry point is `sixfold`, its user is 1000, and its working directory is /app.
        """
        key = tuple(sorted(extras))
        if key not in self._sixfold_images:
            self._sixfold_images[key] = self._build_sixfold(key)
        return self._sixfold_images[key]

    def _build_sixfold(self, extras: Sequence[str]) -> str:
        """Tags are hashes of the content, so checkouts can share a registry, and nothing is built twice."""
        base = self._build_dependencies(extras)
        with tempfile.TemporaryDirectory() as directory:
            run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={directory}", cwd=ROOT)
            [wheel] = Path(directory).glob("*.whl")
            version = _hash(self.pin(base).encode() + wheel.read_bytes())[:12]
            tag = f"{'-'.join(['sixfold', *extras])}:{version}"
            if self._has_image(tag):
                return self.qualify(tag)
            return self.derive(base, tag, _compile_wheel(wheel, base))

    def _build_dependencies(self, extras: Sequence[str]) -> str:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        # Without the hashes, with which pip would accept no requirement that is a range.
        pins = re.findall(r"^(\w.*?) *\\$", (ROOT / "packaging/requirements.lock").read_text(), re.MULTILINE)
        files = {
            "Containerfile": CONTAINERFILE.read_text(),
            "constraints.txt": "\n".join(pins),
            "core.txt": "\n".join(project["dependencies"]),
            "extras.txt": "\n".join(_list_requirements(project["optional-dependencies"], extras)),
        }
        tag = f"dependencies:{_hash(json.dumps(files).encode())[:12]}"
        if self._has_image(tag):
            return self.qualify(tag)
        with tempfile.TemporaryDirectory() as directory:
            for name, text in files.items():
                Path(directory, name).write_text(text)
            return self.build(Path(directory), tag, {"PYTHON_IMAGE": PYTHON_IMAGE})

    def _has_image(self, image: str) -> bool:
        with self._connect() as client:
            return client.head(self._parse(image).manifest_path).is_success

    def _parse(self, image: str) -> Reference:
        name = image.removeprefix(f"{self.address}/")
        repository, _, version = name.partition("@" if "@" in name else ":")
        return Reference(repository, version or "latest")

    def _connect(self) -> httpx.Client:
        return httpx.Client(
            base_url=f"http://{self.address}/v2/",
            headers={"Accept": MANIFEST_TYPE},
            timeout=REQUEST_TIMEOUT_S,
            trust_env=False,
        )


@contextlib.contextmanager
def _podman() -> Iterator[dict[str, str]]:
    """The environment for podman. One process builds at a time, so that the next one finds the cached layers."""
    with CONTAINERFILE.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        run(CONTAINERS, "python")  # creates PYTHON_IMAGE and the settings
        state = os.environ.get("SIXFOLD_CONTAINERS_DIR", "/run/sixfold-containers")
        yield {**os.environ, "CONTAINERS_CONF": f"{state}/containers.conf"}


def _list_requirements(optional: Mapping[str, list[str]], extras: Sequence[str]) -> Iterator[str]:
    for extra in extras:
        for requirement in optional[extra]:
            if nested := re.fullmatch(r"sixfold\[(.+)\]", requirement):
                yield from _list_requirements(optional, nested[1].split(","))
            else:
                yield requirement


def _compile_wheel(wheel: Path, image: str) -> dict[str, bytes]:
    """Returns the files that pip would install into the image, with their bytecode."""
    code = wheel.with_name("code")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(code)
    options = ["--rm", "--network=none", "--tls-verify=false", "--user=0", "--entrypoint=python3"]
    with _podman() as env:
        target = run("podman", "run", *options, f"--volume={code}:/code", image, "-c", COMPILE_SCRIPT, env=env).strip()
    files = {f"{target}/{path.relative_to(code)}": path.read_bytes() for path in code.rglob("*") if path.is_file()}
    files["/opt/python/bin/sixfold"] = SIXFOLD_SCRIPT.encode()  # /usr/local/bin is a link to its directory
    return files


def _archive(files: Mapping[str, str | bytes], working_directory: str) -> bytes:
    """Returns a layer. A file that starts with `#!` is executable."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name in sorted(files):
            content = files[name]
            data = content.encode() if isinstance(content, str) else content
            member = tarfile.TarInfo(str(PurePosixPath(working_directory, name).relative_to("/")))
            member.size = len(data)
            member.mode = 0o755 if data.startswith(b"#!") else 0o644
            archive.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def _upload(client: httpx.Client, repository: str, blob: bytes) -> dict[str, Any]:
    """Returns the digest and the size, as a manifest lists them."""
    digest = f"sha256:{_hash(blob)}"
    location = client.post(f"{repository}/blobs/uploads/").raise_for_status().headers["location"]
    client.put(f"{location}&digest={digest}", content=blob).raise_for_status()
    return {"digest": digest, "size": len(blob)}


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()

"""What a user releases on Kubernetes: a container image, and a pod template.

Source of the grammar of references: OCI Distribution Specification, "Pulling manifests".
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from sixfold.errors import UsageError
from sixfold.files import text_files
from sixfold_functions.serverless.model import Code

TEMPLATE_BYTES_MAX = 64 * 1024
_COMPONENT = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_REFERENCE = re.compile(
    rf"(?P<repository>(?:[A-Za-z0-9.-]+(?::\d+)?/)?{_COMPONENT}(?:/{_COMPONENT})*)"
    r"(?::\w[\w.-]{0,127})?(?:@sha256:(?P<digest>[0-9a-f]{64}))?",
    re.ASCII,
)
_REFERENCE_CHARS_MAX = 500
_OWN_FIELDS = ("image", "args", "livenessProbe", "readinessProbe", "startupProbe")
"""The fields of the first container that the controller sets."""


class Image(NamedTuple):
    """An image as the user has named it."""

    reference: str
    repository: str
    digest: str
    """Empty if the reference has none."""
    pod_template: str = ""
    """As JSON; empty to keep that of the live version."""

    def to_code(self, entry_point: str) -> Code:
        """An empty `entry_point` is found by the checks."""
        return Code(digest=self.digest, size_bytes=0, entry_point=entry_point, image=self.reference)


def parse(reference: str, pod_template: str = "") -> Image:
    """Raises UsageError unless `reference` is `[HOST/]NAME[:TAG][@sha256:DIGEST]`."""
    match = _REFERENCE.fullmatch(reference) if len(reference) <= _REFERENCE_CHARS_MAX else None
    if match is None:
        raise UsageError(f"expected an image such as registry.example/shop:1.4, found {reference[:100]!r}")
    return Image(reference, match["repository"], match["digest"] or "", pod_template)


def read_pod_template(path: Path) -> str:
    """Returns the PodTemplateSpec in a YAML file as JSON. Raises UsageError.

    Kubernetes validates its other fields, when the checks start.
    """
    import yaml  # slow

    try:
        data = text_files.read(path, chars_max=TEMPLATE_BYTES_MAX + 1).encode()
        if len(data) > TEMPLATE_BYTES_MAX:
            raise UsageError(f"{path}: expected a pod template of at most {TEMPLATE_BYTES_MAX:,} bytes, found more")
        template = yaml.safe_load(data)
        if any(isinstance(token, yaml.AliasToken) for token in yaml.scan(data)):
            raise UsageError(f"{path}: expected a pod template without YAML aliases; write their values out")
        _validate(template)
        return msgspec.json.encode(template, order="sorted").decode()
    except OSError as error:
        raise UsageError(f"cannot read the pod template {path}: {error.strerror}") from error
    except (yaml.YAMLError, ValueError, TypeError, RecursionError) as error:
        raise UsageError(f"{path} is not a pod template: {error}") from error


def list_unpinned_images(pod_template: str) -> list[str]:
    """Returns the images in a result of `read_pod_template` that are named without a digest."""
    spec = msgspec.json.decode(pod_template, type=_Template).spec
    images = {container.image for container in spec.containers}
    images.update(container.image for container in spec.init_containers)
    return sorted(image for image in images if image and "@" not in image)


class _Named(msgspec.Struct):
    name: str


class _InitContainer(_Named):
    image: str = ""


class _Mount(msgspec.Struct, rename="camel"):
    mount_path: str


class _Container(msgspec.Struct, rename="camel"):
    name: str = ""
    image: str = ""
    command: list[str] = []
    env: list[_Named] = []
    volume_mounts: list[_Mount] = []


class _Spec(msgspec.Struct, rename="camel"):
    containers: list[_Container] = []
    init_containers: list[_InitContainer] = []
    volumes: list[_Named] = []
    tolerations: list[dict[str, Any]] = []


class _Metadata(msgspec.Struct, forbid_unknown_fields=True):
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _Template(msgspec.Struct, forbid_unknown_fields=True):
    """The parts of a template to which the controller adds."""

    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    spec: _Spec = msgspec.field(default_factory=_Spec)


def _validate(template: Any) -> None:
    """Raises ValueError."""
    if isinstance(template, dict) and "kind" in template:
        raise ValueError(f"expected only `metadata` and `spec`, found a {template['kind']}; use its `spec.template`")
    containers = template["spec"]["containers"] if msgspec.convert(template, _Template).spec.containers else [{}]
    if fields := [field for field in _OWN_FIELDS if field in containers[0]]:
        raise ValueError(f"the controller sets `{fields[0]}` of the first container; remove it")

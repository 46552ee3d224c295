"""The image's commands in the documentation, the systemd units and the manifests for Kubernetes are valid, and start what Sixfold has."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.conftest import missing
from tests.support import commandline

from sixfold.gateway.host_names import HostNames
from sixfold.network import zones
from sixfold_functions.volume.protocol import placement

PACKAGING = Path(__file__).parents[3] / "packaging"
UNITS = sorted((PACKAGING / "systemd").iterdir())
ITEMS: list[dict[str, Any]] = yaml.safe_load((PACKAGING / "kubernetes.yaml").read_text())["items"]
[SETTINGS] = [manifest["data"] for manifest in ITEMS if manifest["kind"] == "ConfigMap"]
SETS = {manifest["metadata"]["name"]: manifest["spec"] for manifest in ITEMS if manifest["kind"] == "StatefulSet"}
OLDEST_KUBERNETES = "1.31"


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_systemd_accepts_a_unit_and_sixfold_its_command(unit: Path, tmp_path: Path) -> None:
    """systemd only warns about a setting that it does not know, so it must not name the unit at all."""
    if shutil.which("systemd-analyze") is None:
        missing("systemd-analyze is missing; install the package systemd")
    text = unit.read_text()
    name = unit.name.replace("@", "@a1")
    (tmp_path / name).write_text(text.replace("/opt/sixfold/bin", str(Path(sys.executable).parent)))
    result = subprocess.run(["systemd-analyze", "verify", tmp_path / name], capture_output=True, text=True, check=False)
    assert (result.returncode, [line for line in result.stderr.splitlines() if "sixfold" in line]) == (0, [])
    [command] = re.findall(r"^ExecStart=(.*)", text, re.MULTILINE)
    commandline.check_line(command.replace("%i", "a1").replace("$OPTIONS", ""))


def test_the_documented_docker_commands_fit_the_image() -> None:
    """Its file, its port on loopback, its data directory, and the command that `SixfoldContainer` runs in the tests."""
    page = (PACKAGING.parent / "docs" / "operations" / "install.md").read_text()
    [file] = re.findall(r"^docker build --file (\S+) --tag sixfold:local \.$", page, re.MULTILINE)
    [(port, directory)] = re.findall(r" -p 127\.0\.0\.1:6480:(\d+) -v sixfold:(\S+) sixfold:local$", page, re.MULTILINE)
    lines = (PACKAGING.parent / file).read_text().splitlines()
    assert {f"EXPOSE {port}", f"ENV SIXFOLD_DATA_DIR={directory}", 'CMD ["up", "--host", "0.0.0.0"]'} <= set(lines)


@pytest.mark.slow
def test_kubernetes_schemas_accept_each_object() -> None:
    import kubernetes_validate  # 100 MB, which `make test` does not install

    for item in json.loads(json.dumps(ITEMS)):
        kubernetes_validate.validate(item, OLDEST_KUBERNETES, strict=True)


@pytest.mark.parametrize("name", SETS)
def test_a_pod_runs_a_command_of_sixfold_in_its_zone(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    template = SETS[name]["template"]
    first, *_ = containers = template["spec"]["containers"]
    for container in containers:
        commandline.check(container["args"])
    variables = {**SETTINGS, **{setting["name"]: setting.get("value", "") for setting in first["env"]}}
    assert variables["SIXFOLD_ZONE"] == template["spec"]["nodeSelector"]["sixfold.zone"] == name[-1]
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    zones.check(variables["SIXFOLD_BUS"])
    assert bool(zones.get_first_home_url()) == (name in ("sixfold-functions-b", "sixfold-functions-c"))


def test_the_pods_are_the_six_storage_nodes_and_the_services_lead_to_their_gateways() -> None:
    nodes = [
        f"{name[-1]}{spec['ordinals']['start'] + number}"
        for name, spec in SETS.items()
        for number in range(spec.get("replicas", 0))
    ]
    assert nodes == list(placement.NODES)
    reached = {
        service["metadata"]["name"]: [
            name.removeprefix("sixfold-")
            for name, spec in SETS.items()
            if service["spec"]["selector"].items() <= spec["template"]["metadata"]["labels"].items()
        ]
        for service in ITEMS
        if service["kind"] == "Service"
    }
    everywhere = ["functions-a", "functions-b", "functions-c"]
    assert reached == {"sixfold": everywhere, "sixfold-home": ["functions-a"], "sixfold-zones": everywhere}
    for pod in everywhere:
        spec = SETS[f"sixfold-{pod}"]
        variables = {setting["name"]: setting["value"] for setting in spec["template"]["spec"]["containers"][0]["env"]}
        assert variables["SIXFOLD_GATEWAY_NAMES"].startswith(f"sixfold-{pod}-0.{spec['serviceName']},")
        assert all(HostNames(variables, "http://127.0.0.1:6480").has(f"{name}:6480", "10.0.0.5") for name in reached)

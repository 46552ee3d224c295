"""`compose.yaml` keeps its promises: three zones, six copies in theirs, commands that there are, nothing open."""

from __future__ import annotations

import collections
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support import commandline

from sixfold import catalog
from sixfold.cli import run
from sixfold.gateway.host_names import HostNames
from sixfold.network.tls import settings as tls_settings
from sixfold.testing.containers import KAFKA_IMAGE
from sixfold_functions.volume.protocol import placement

TEXT = (Path(__file__).parents[2] / "compose.yaml").read_text()
SERVICES: dict[str, Any] = yaml.safe_load(TEXT)["services"]
BROKERS = {name: service for name, service in SERVICES.items() if "KAFKA_NODE_ID" in service.get("environment", {})}
SIXFOLD_SERVICES = {name: service for name, service in SERVICES.items() if name not in BROKERS}
GATEWAYS = {name: service for name, service in SIXFOLD_SERVICES.items() if "up" in service["command"]}
ZONE = "sixfold.zone"


def test_a_broker_stands_in_each_zone() -> None:
    """Its rack, which Kafka places replicas by, is its zone; all three vote."""
    assert {service["environment"]["KAFKA_BROKER_RACK"] for service in BROKERS.values()} == set(placement.ZONES)
    assert len(BROKERS) == 3
    voters = [f"{service['environment']['KAFKA_NODE_ID']}@{name}:9093" for name, service in BROKERS.items()]
    for service in BROKERS.values():
        assert service["labels"][ZONE] == service["environment"]["KAFKA_BROKER_RACK"]
        assert service["environment"]["KAFKA_CONTROLLER_QUORUM_VOTERS"] == ",".join(voters)
        # What a broker keeps outlives its container.
        assert f":{service['environment']['KAFKA_LOG_DIRS']}" in service["volumes"][0]


def test_each_zone_has_a_gateway_and_shares_no_disk_but_the_secret_and_the_store() -> None:
    """On separate machines, a copy of that file and a bucket do the same."""
    assert [service["environment"]["SIXFOLD_ZONE"] for service in GATEWAYS.values()] == list(placement.ZONES)
    users = collections.defaultdict(set)
    for service in SERVICES.values():
        assert service.get("environment", {}).get("SIXFOLD_ZONE", service["labels"][ZONE]) == service["labels"][ZONE]
        for disk in service["volumes"]:
            users[disk.partition(":")[0]].add(service["labels"][ZONE])
    assert [disk for disk, zones in users.items() if len(zones) > 1] == ["zone-secret", "backups"]


def test_builds_run_where_no_secret_is_mounted() -> None:
    """Of the system's directories: repositories, which they cannot write, and what builds make. They run nowhere else."""
    builds = SERVICES["builds"]
    functions = SERVICES["functions-a"]
    assert builds["command"][-3:] == ["run", "pipeline.build", "pipeline.build.pull-request"]
    assert builds["healthcheck"]["test"][-1] == f"/data/run/run.{'+'.join(builds['command'][-2:])}.ready"
    assert functions["command"][functions["command"].index("pipeline.build") - 1] == "--without"
    assert builds["volumes"] == ["repositories:/data/git:ro", "artifacts:/data/artifacts", "builds:/data/pipeline"]
    assert set(functions["volumes"]) == {
        "functions-a:/data",
        "repositories:/data/git",
        "zone-secret:/data/zones",
        "backups:/data/backups",
        *builds["volumes"][1:],
    }
    assert "environment" not in builds


@pytest.mark.parametrize("name", SIXFOLD_SERVICES)
def test_a_services_command_is_one_of_the_command_line(name: str) -> None:
    """It parses, and knows every broker: a zone may be lost."""
    command = SIXFOLD_SERVICES[name]["command"]
    commandline.check(command)
    assert command[command.index("--bus") + 1] == "kafka://" + ",".join(f"{broker}:9092" for broker in BROKERS)


def test_each_zone_supervises_its_copies_and_servers_at_its_own_name() -> None:
    for name, service in GATEWAYS.items():
        up = service["command"]
        assert {up[index + 1] for index, word in enumerate(up) if word == "--without"} <= {"pipeline.build"}
        assert tls_settings.parse_names(service["environment"])[0] == name


def test_the_kafka_that_is_pulled_is_named_by_its_digest() -> None:
    """Moving the tag changes nothing here; the tests pull the same image."""
    assert re.fullmatch(r"apache/kafka:[\d.]+@sha256:[0-9a-f]{64}", KAFKA_IMAGE)
    assert {service["image"] for service in BROKERS.values()} == {f"${{SIXFOLD_KAFKA_IMAGE:-{KAFKA_IMAGE}}}"}


def test_no_port_is_open_to_others() -> None:
    assert {port.partition(":")[0] for service in SERVICES.values() for port in service.get("ports", ())} == {
        "127.0.0.1"
    }


def test_other_containers_reach_the_gateway_by_its_services_name() -> None:
    """It answers to its own names only, and a container does not know what its network calls it."""
    for name, up in GATEWAYS.items():
        assert HostNames(up["environment"], "http://127.0.0.1:6480").has(f"{name}:6480", "172.18.0.5")


def test_the_zones_reach_the_home_zone_over_tls_by_a_name_in_its_certificate() -> None:
    names = tls_settings.parse_names(SERVICES["functions-a"]["environment"])
    for name in ("functions-b", "functions-c"):
        assert SERVICES[name]["environment"]["SIXFOLD_HOME_URL"] in [f"https://{host}:6480" for host in names]


def test_leaving_out_the_builder_also_leaves_out_that_of_pull_requests() -> None:
    selected = run._select_functions([], catalog.load_catalog(), run_all=True, without="pipeline.build")
    names = {function.name for function in selected}
    assert ("pipeline.advance" in names, [name for name in names if name.startswith("pipeline.build")]) == (True, [])

"""Three brokers as another team runs them: SASL, ACLs, quotas, and a load balancer as the bootstrap address."""

from __future__ import annotations

import contextlib
import itertools
import re
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import KafkaException, admin
from tests.support import brokers

from sixfold.generate.kafka_acls import Grant
from sixfold_functions.deploy.traffic.service import find_programs

NODES = (1, 2, 3)
ADDRESS_SETS = 8
"""Number of ports that each broker uses in turn."""
SYNC_TIMEOUT_S = 180.0
_SECURITY = "org.apache.kafka.common.security"
_RESOURCE_TYPES = {"topic": "TOPIC", "group": "GROUP", "transactional-id": "TRANSACTIONAL_ID"}


class User(NamedTuple):
    """A user of the cluster."""

    name: str
    password: str
    mechanism: str

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which Sixfold and the producers connect as this user."""
        settings = {"USER": self.name, "PASSWORD": self.password, "MECHANISM": self.mechanism, "TLS": "false"}
        return {f"SIXFOLD_KAFKA_{name}": value for name, value in settings.items()}


ADMIN = User("admin", "admin-secret", "PLAIN")
APPLICATION = User("soak", "soak-secret", "SCRAM-SHA-512")
"""Has only the ACLs that are added for it."""
_ADMIN_LOGIN = (
    f'{_SECURITY}.plain.PlainLoginModule required username="{ADMIN.name}" password="{ADMIN.password}" '
    f'user_{ADMIN.name}="{ADMIN.password}";'
)
_SETTINGS = f"""\
listener.security.protocol.map=CLIENT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
sasl.mechanism.inter.broker.protocol=PLAIN
listener.name.client.plain.sasl.jaas.config={_ADMIN_LOGIN}
listener.name.client.scram-sha-512.sasl.jaas.config={_SECURITY}.scram.ScramLoginModule required;
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:{ADMIN.name};User:ANONYMOUS
broker.session.timeout.ms=9000
"""
"""Only the controllers' listener, which has no SASL, knows the user ANONYMOUS."""


def _find_free_ports() -> Iterator[int]:
    """Yields ports below the range of outgoing connections, which could take a port before a broker needs it."""
    for port in range(15_000, 20_000):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield port


class Cluster:
    """The operations of the cluster's administrator. Each blocks until it is complete."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._bootstrap_port, *self._ports = itertools.islice(_find_free_ports(), 1 + len(NODES) * ADDRESS_SETS)
        self._next_ports = itertools.cycle(self._ports)
        self.bootstrap = f"127.0.0.1:{self._bootstrap_port}"

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs the brokers and the load balancer. The directory stays."""
        for node in NODES:
            (self._directory / f"broker-{node}").mkdir(parents=True)
            credentials = f"{APPLICATION.mechanism}=[name={APPLICATION.name},password={APPLICATION.password}]"
            (self._directory / f"broker-{node}" / "format").write_text(f"--add-scram\n{credentials}\n")
        first_addresses = brokers.start_local(self._directory, len(NODES), settings=_SETTINGS).split(",")
        balancer = self._start_balancer([*first_addresses, *(f"127.0.0.1:{port}" for port in self._ports)])
        try:
            self._wait_for_replicas()
            yield
        finally:
            balancer.kill()
            balancer.wait()
            for node in NODES:
                brokers.kill_local(self._directory, node)

    def _start_balancer(self, addresses: Iterable[str]) -> subprocess.Popen[bytes]:
        config = self._directory / "haproxy.cfg"
        config.write_text(
            "defaults\n  mode tcp\n  timeout connect 2s\n  timeout client 1h\n  timeout server 1h\n"
            f"listen bootstrap\n  bind {self.bootstrap}\n"
            + "".join(f"  server s{n} {address} check inter 1s fall 1 rise 1\n" for n, address in enumerate(addresses))
        )
        programs = find_programs()
        command = [programs.path("haproxy"), "-q", "-db", "-f", str(config)]
        return subprocess.Popen(command, env=programs.environment, stderr=subprocess.DEVNULL)

    def add_acls(self, grants: Iterable[Grant]) -> None:
        """Adds exactly these permissions."""
        bindings = {
            admin.AclBinding(  # type: ignore[attr-defined]  # it is public, but not in __all__
                _RESOURCE_TYPES[grant.resource],
                grant.name,
                grant.pattern,
                grant.principal,
                "*",
                re.sub(r"\B(?=[A-Z])", "_", operation),
                "ALLOW",
            )
            for grant in grants
            for operation in grant.operations
        }
        client = self._connect()
        for future in client.create_acls(list(bindings)).values():
            future.result()

    def set_quotas(self, quotas: Mapping[str, int]) -> None:
        """Sets quotas of the application's user, such as `producer_byte_rate`. Each applies to each broker."""
        config = self._directory / "admin.properties"
        config.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={_ADMIN_LOGIN}\n")
        command = [str(brokers.LOCAL), "tool", "kafka.admin.ConfigCommand", "--bootstrap-server", self.bootstrap]
        command += ["--command-config", str(config), "--alter", "--user", APPLICATION.name]
        command += ["--add-config", ",".join(f"{name}={limit}" for name, limit in quotas.items())]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=SYNC_TIMEOUT_S, start_new_session=True)

    def restart_in_turn(self) -> None:
        """Restarts one broker after the other, each when all replicas are in sync."""
        for node in NODES:
            brokers.stop_local(self._directory, node)
            brokers.start_local(self._directory)
            self._wait_for_replicas()

    def change_addresses(self) -> None:
        """Stops all brokers and starts them on other ports, so that only the bootstrap address stays."""
        subprocess.run([brokers.LOCAL, "stop", self._directory], check=True)
        for node in NODES:
            path = self._directory / f"broker-{node}" / "server.properties"
            listener = f"CLIENT://127.0.0.1:{next(self._next_ports)}"
            path.write_text(re.sub(r"CLIENT://[\d.]+:\d+", listener, path.read_text()))
        brokers.start_local(self._directory)
        self._wait_for_replicas()

    def _connect(self) -> Any:
        return admin.AdminClient(
            {
                "bootstrap.servers": self.bootstrap,
                "security.protocol": "SASL_PLAINTEXT",
                "sasl.mechanism": ADMIN.mechanism,
                "sasl.username": ADMIN.name,
                "sasl.password": ADMIN.password,
                "log_level": 0,
            }
        )

    def _wait_for_replicas(self) -> None:
        client = self._connect()
        deadline_s = time.monotonic() + SYNC_TIMEOUT_S
        while time.monotonic() < deadline_s:
            with contextlib.suppress(KafkaException):
                metadata = client.list_topics(timeout=5)
                partitions = [part for topic in metadata.topics.values() for part in topic.partitions.values()]
                is_in_sync = all(len(partition.isrs) == len(partition.replicas) for partition in partitions)
                if is_in_sync and len(metadata.brokers) == len(NODES):
                    return
            time.sleep(0.5)
        raise TimeoutError(f"expected all replicas in sync within {SYNC_TIMEOUT_S:.0f} s; see {self._directory}")

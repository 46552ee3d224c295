"""Three zones on one machine. Each has its own address, host name, processes, directory and Kafka broker.

    with run_zones(directory) as zones:
        zones["a"].sixfold("up", "--host", "0.0.0.0", "--detach")
        zones.copy_secret("a", "b")
        with zones["b"].network():
            connection = pymysql.connect(host=zones["a"].address)
        zones.cut("a")

A zone that is cut off or destroyed drops packets. A killed process on loopback would reject them immediately.
All of it is in namespaces that end with this process. They need root: see `tests.models.faults.cell.unavailable_reason`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.models.faults.cell import ip
from tests.support import brokers, seaweedfs
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.tree import COMMAND_TIMEOUT_S

NAMES = ("a", "b", "c")
HOME = "a"
COMMON_NAME = "sixfold.test"
"""A name in the certificates of all zones. It does not resolve."""

_BROKER_PORT = 9092
_CONTROLLER_PORT = 9093
_CLUSTER_ID = "c2l4Zm9sZC16b25lcy0wMQ"
_UNSHARE = ("unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--")
_INIT = 'echo "$0" >/proc/sys/kernel/hostname; echo started; cat; exit'
"""The first process reaps orphans until its input ends. Then the kernel kills all other processes."""


class Machine:
    """The namespaces and the directory of one zone. Process IDs in its files are valid only for `run`."""

    def __init__(self, name: str, number: int, directory: Path) -> None:
        self.name = name
        self.number = number
        self.hostname = f"machine-{name}"
        self.address = f"10.12.0.{number}"
        self.mac_address = f"02:00:00:00:00:{number:02x}"
        self.directory = directory / name
        self.data_dir = self.directory / "data"
        self.secret_file = self.directory / "zone.secret"
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith("SIXFOLD_")}
        self._init: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._init is not None, f"{self.hostname} does not run"
        return self._init.pid

    def start(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        command = [*_UNSHARE, "sh", "-c", _INIT, self.hostname]
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._init.stdout is not None
        assert self._init.stdout.readline(), "namespaces cannot be created"
        ip("link", "set", "lo", "up", inside=self.pid)

    def kill(self) -> None:
        """Kills all processes, and waits for their end."""
        if self._init is not None:
            self._init.communicate()
            self._init = None

    def command(self, *args: str | Path) -> list[str]:
        """Returns a command line that runs `args` on this machine. Start it with `environment`."""
        namespaces = ["--net", "--uts", "--mount", f"--pid=/proc/{self.pid}/ns/pid_for_children"]
        return ["nsenter", f"--target={self.pid}", *namespaces, "env", f"--chdir={self.directory}", *map(str, args)]

    def run(self, *args: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a program to its end. With `check`, it must succeed."""
        result = subprocess.run(
            self.command(*args),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S * TIMEOUT_FACTOR,
        )
        assert not check or result.returncode == 0, f"{self.hostname}: {args}\n{result.stdout}\n{result.stderr}"
        return result

    def sixfold(self, *args: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run(sys.executable, "-m", "sixfold", *args, check=check)

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Sockets and threads that this thread creates in the block are on this machine, and stay there."""
        with open("/proc/thread-self/ns/net") as previous, open(f"/proc/{self.pid}/ns/net") as namespace:
            os.setns(namespace.fileno())
            try:
                yield
            finally:
                os.setns(previous.fileno())


class Zones:
    """The zones, with the variables of docs/operations/zones.md. `outside` has their switch, and never fails."""

    def __init__(self, directory: Path, *, has_one_broker: bool) -> None:
        self._zones = {name: Machine(name, number, directory) for number, name in enumerate(NAMES, 1)}
        self.outside = Machine("outside", len(NAMES) + 1, directory)
        self.shared_dir = directory / "shared"
        self.store_url = self.shared_dir.as_uri()
        """A place for the backup that all zones reach."""
        self._brokers = [self.outside] if has_one_broker else list(self)
        self.bus_url = "kafka://" + ",".join(f"{machine.address}:{_BROKER_PORT}" for machine in self._brokers)
        for zone in self:
            zone.environment |= {
                "SIXFOLD_DATA_DIR": str(zone.data_dir),
                "SIXFOLD_BUS": self.bus_url,
                "SIXFOLD_ZONE": zone.name,
                "SIXFOLD_ZONE_SECRET_FILE": str(zone.secret_file),
                "SIXFOLD_GATEWAY_NAMES": f"{zone.address},{COMMON_NAME}",
            }
            if zone.name != HOME:
                zone.environment["SIXFOLD_HOME_URL"] = f"https://{self[HOME].address}:6480"

    def __getitem__(self, name: str) -> Machine:
        return self._zones[name]

    def __iter__(self) -> Iterator[Machine]:
        return iter(self._zones.values())

    def start(self) -> None:
        # The zones cannot download Kafka.
        fetch = [str(brokers.LOCAL), "tool", "-version"]
        subprocess.run(fetch, check=True, capture_output=True, timeout=brokers.START_TIMEOUT_S)

        self.shared_dir.mkdir(parents=True)
        self.outside.start()
        ip("link", "add", "name", "eth0", "type", "bridge", inside=self.outside.pid)
        self._configure_network(self.outside)
        for zone in self:
            self._start_zone(zone)
        with ThreadPoolExecutor() as pool:  # each broker waits for a quorum
            list(pool.map(self._start_broker, self._brokers))

    def kill(self) -> None:
        for machine in (*self, self.outside):
            machine.kill()

    @contextlib.contextmanager
    def run_s3(self) -> Iterator[None]:
        """During the block, `store_url` is a bucket of an S3 server outside the zones. Call `seaweedfs.provide` first."""
        outside = self.outside
        with seaweedfs.run(outside.directory / "s3", outside.address, outside.command) as variables:
            for zone in self:
                zone.environment |= variables
            self.store_url = f"s3://{seaweedfs.BUCKET}/sixfold"
            yield

    def copy_secret(self, source: str, target: str) -> None:
        shutil.copy(self[source].secret_file, self[target].secret_file)

    def cut(self, name: str) -> None:
        """Drops all packets from and to a zone. Its link stays up, so that no process gets an error."""
        ip("link", "set", f"zone-{name}", "nomaster", inside=self.outside.pid)

    @contextlib.contextmanager
    def cut_from_bus(self, name: str) -> Iterator[None]:
        """During the block, a zone reaches everything but the brokers."""
        rule = ("dport", str(_BROKER_PORT), "blackhole")
        ip("rule", "add", *rule, inside=self[name].pid)
        yield
        ip("rule", "delete", *rule, inside=self[name].pid)

    def heal(self, name: str) -> None:
        ip("link", "set", f"zone-{name}", "master", "eth0", "up", inside=self.outside.pid)

    def destroy(self, name: str) -> None:
        """Removes a zone's link, processes and disk, with its broker and its secret."""
        ip("link", "delete", f"zone-{name}", inside=self.outside.pid)
        self[name].kill()
        shutil.rmtree(self[name].directory)

    def replace(self, name: str) -> None:
        """Starts an empty machine with an empty broker at the address of a destroyed zone."""
        self._start_zone(self[name])
        if self[name] in self._brokers:
            self._start_broker(self[name])

    def _start_zone(self, zone: Machine) -> None:
        zone.start()
        peer = ("peer", "name", "eth0", "netns", str(zone.pid))
        ip("link", "add", "name", f"zone-{zone.name}", "type", "veth", *peer, inside=self.outside.pid)
        self._configure_network(zone)
        self.heal(zone.name)

    def _configure_network(self, machine: Machine) -> None:
        ip("link", "set", "eth0", "address", machine.mac_address, "up", inside=machine.pid)
        ip("address", "add", f"{machine.address}/24", "dev", "eth0", inside=machine.pid)
        hosts = ["127.0.0.1 localhost\n"]
        for other in (*self, self.outside):
            # Without a permanent entry, ARP would report a lost machine after three seconds.
            ip("neighbor", "add", other.address, "lladdr", other.mac_address, "dev", "eth0", inside=machine.pid)
            hosts.append(f"{other.address} {other.hostname}\n")
        (machine.directory / "hosts").write_text("".join(hosts))
        machine.run("mount", "--bind", "hosts", "/etc/hosts")

    def _start_broker(self, machine: Machine) -> None:
        """Starts a broker that is also a controller. All timeouts are Kafka's defaults."""
        directory = machine.directory / "kafka"
        replicas = len(self._brokers)
        voters = [f"{voter.number}@{voter.address}:{_CONTROLLER_PORT}" for voter in self._brokers]
        listener = f"PLAINTEXT://{machine.address}:{_BROKER_PORT}"
        settings = {
            "process.roles": "broker,controller",
            "node.id": machine.number,
            "broker.rack": machine.name,
            "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
            "controller.quorum.voters": ",".join(voters),
            "controller.listener.names": "CONTROLLER",
            "listeners": f"{listener},CONTROLLER://{machine.address}:{_CONTROLLER_PORT}",
            "log.dirs": directory / "broker-1" / "data",
            "log.cleaner.dedupe.buffer.size": 32 << 20,
            "auto.create.topics.enable": "false",
            "default.replication.factor": replicas,
            "min.insync.replicas": min(replicas, 2),
            "offsets.topic.replication.factor": replicas,
            "offsets.topic.num.partitions": 6,
            "transaction.state.log.replication.factor": replicas,
            "transaction.state.log.min.isr": min(replicas, 2),
            "transaction.state.log.num.partitions": 6,
        }
        (directory / "broker-1").mkdir(parents=True)
        lines = [f"{key}={value}\n" for key, value in settings.items()]
        (directory / "broker-1" / "server.properties").write_text("".join(lines))
        (directory / "bootstrap").write_text(f"{machine.address}:{_BROKER_PORT}\n")
        (directory / "cluster").write_text(_CLUSTER_ID)
        libraries = f"SIXFOLD_KAFKA_LIBS={os.environ.get('SIXFOLD_KAFKA_LIBS', '')}"
        machine.run("KAFKA_QUICK=1", libraries, "setsid", "--wait", brokers.LOCAL, "start", directory)


@contextlib.contextmanager
def run_zones(directory: Path, *, has_one_broker: bool = False) -> Iterator[Zones]:
    """Runs the machines and Kafka during the block. One broker, outside the zones, needs less CPU time than three.

    The zones reach no other network, so fetch programs such as MariaDB first.
    """
    zones = Zones(directory, has_one_broker=has_one_broker)
    try:
        zones.start()
        yield zones
    finally:
        zones.kill()

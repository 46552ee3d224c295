"""A broker that requires authentication and enforces ACLs."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from tests.support import authorities, brokers
from tests.support.timeouts import HANG_TIMEOUT_S

ADMIN = "admin"
PASSWORD = "admin-secret"
"""Of the administrator, who uses PLAIN."""
USER = "acl-answer"
"""Principal of a function, which uses SCRAM."""
USER_PASSWORD = "functions-secret"
ROOT = "root-of-tests"
"""May do everything, authenticated by SCRAM, a token, or a certificate of this name."""
ROOT_PASSWORD = "roots-secret"
TOKEN_SESSION_S = 5
"""The broker ends a session with a token after this time, or when the token expires (KIP-368)."""
_LISTENERS = {
    "SASL": "SASL_PLAINTEXT",
    "TLS": "SASL_SSL",
    "MUTUAL": "SSL",
    "OPEN": "PLAINTEXT",
    "CONTROLLER": "SASL_PLAINTEXT",
}
_JAAS = (
    "org.apache.kafka.common.security.plain.PlainLoginModule required "
    f'username="{ADMIN}" password="{PASSWORD}" user_{ADMIN}="{PASSWORD}";'
)
_SCRAM = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
# Takes tokens that nobody signed, which Kafka has for tests.
_TOKENS = (
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required "
    f'unsecuredLoginStringClaim_sub="{ADMIN}";'
)


class SecuredBroker(NamedTuple):
    directory: Path
    ports: dict[str, int]
    authority: authorities.Authority

    def get_bootstrap(self, listener: str) -> str:
        """Bootstrap servers of a listener: SASL, TLS, MUTUAL (TLS with client certificates) or OPEN (without any rights)."""
        return f"127.0.0.1:{self.ports[listener]}"

    @property
    def config(self) -> Path:
        """Configuration for the tools of Kafka."""
        return self.directory / "admin.properties"

    @property
    def admin(self) -> dict[str, Any]:
        """Options of an aiokafka client for the administrator."""
        return {
            "bootstrap_servers": self.get_bootstrap("SASL"),
            "security_protocol": "SASL_PLAINTEXT",
            "sasl_mechanism": "PLAIN",
            "sasl_plain_username": ADMIN,
            "sasl_plain_password": PASSWORD,
        }

    def run(self, command: str) -> None:
        args = shlex.split(command)
        assert args[0] == "kafka-acls.sh"
        tool = [str(brokers.LOCAL), "tool", "org.apache.kafka.tools.AclCommand", *args[1:]]
        result = subprocess.run(tool, check=False, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S)
        assert result.returncode == 0, result.stdout + result.stderr
        assert "Adding ACLs" in result.stdout, result.stdout + result.stderr


@contextlib.contextmanager
def secured() -> Iterator[SecuredBroker]:
    missing = [tool for tool in ("java", "mvn") if shutil.which(tool) is None]
    if missing:
        raise brokers.NoBrokerError(f"to start Kafka from its jars {' and '.join(missing)} is missing")
    directory = Path(tempfile.mkdtemp(prefix="sixfold-kafka-secured-"))
    try:
        authority = authorities.Authority(directory / "certificates")
        broker = SecuredBroker(directory, {name: brokers.free_port() for name in _LISTENERS}, authority)
        _configure(broker)
        brokers.start_local(directory)
        broker.config.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={_JAAS}\n")
        yield broker
    finally:
        brokers.destroy(directory)


def _configure(broker: SecuredBroker) -> None:
    """Write the configuration that `local start` expects in an existing directory."""
    node = broker.directory / "broker-1"
    node.mkdir()
    certificate, key = broker.authority.sign("broker", "127.0.0.1")
    store = broker.directory / "certificates" / "broker.store.pem"
    store.write_bytes(key.read_bytes() + certificate.read_bytes())
    listeners = {name: f"{name}://127.0.0.1:{port}" for name, port in broker.ports.items()}
    advertised = ",".join(address for name, address in listeners.items() if name != "CONTROLLER")
    settings = {
        "process.roles": "broker,controller",
        "node.id": "1",
        "broker.rack": "a",
        "controller.quorum.voters": f"1@{listeners['CONTROLLER'].partition('://')[2]}",
        "controller.listener.names": "CONTROLLER",
        "listeners": ",".join(listeners.values()),
        "advertised.listeners": advertised,
        "inter.broker.listener.name": "SASL",
        "listener.security.protocol.map": ",".join(f"{name}:{protocol}" for name, protocol in _LISTENERS.items()),
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "sasl.mechanism.controller.protocol": "PLAIN",
        "listener.name.tls.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
        "listener.name.tls.oauthbearer.sasl.jaas.config": _TOKENS,
        "listener.name.tls.oauthbearer.connections.max.reauth.ms": str(TOKEN_SESSION_S * 1000),
        "listener.name.controller.plain.sasl.jaas.config": _JAAS,
        "listener.name.mutual.ssl.client.auth": "required",
        "ssl.principal.mapping.rules": r"RULE:^CN=([^,]+).*$/$1/,DEFAULT",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(store),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(broker.authority.certificate),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": f"User:{ADMIN};User:{ROOT}",
        "log.dirs": str(node / "data"),
        "auto.create.topics.enable": "false",
        "offsets.topic.replication.factor": "1",
        "offsets.topic.num.partitions": "4",
        "transaction.state.log.replication.factor": "1",
        "transaction.state.log.min.isr": "1",
        "transaction.state.log.num.partitions": "4",
        "share.coordinator.state.topic.replication.factor": "1",
        "share.coordinator.state.topic.min.isr": "1",
        "group.initial.rebalance.delay.ms": "0",
    }
    for listener in ("sasl", "tls"):
        settings[f"listener.name.{listener}.plain.sasl.jaas.config"] = _JAAS
        for mechanism in ("scram-sha-256", "scram-sha-512"):
            settings[f"listener.name.{listener}.{mechanism}.sasl.jaas.config"] = _SCRAM
    text = "".join(f"{name}={value}\n" for name, value in settings.items())
    (node / "server.properties").write_text(text.replace("\\", "\\\\"))
    args = [
        word
        for name, password in ((USER, USER_PASSWORD), (ROOT, ROOT_PASSWORD))
        for mechanism in ("SCRAM-SHA-256", "SCRAM-SHA-512")
        for word in ("--add-scram", f"{mechanism}=[name={name},password={password}]")
    ]
    (node / "format").write_text("\n".join(args) + "\n")
    (broker.directory / "brokers").write_text("1\n")
    (broker.directory / "bootstrap").write_text(f"{broker.get_bootstrap('SASL')}\n")

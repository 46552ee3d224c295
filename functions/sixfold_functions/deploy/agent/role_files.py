"""The files with which programs on an instance find its role: their environment, and a token.

The paths stay the same after a restart of the agent, so a service can keep its environment. No file has AWS
credentials; the token opens only `credentials_endpoint`. With `--role-user`, all users can read the token, and the
endpoint checks the user of each connection.

Sources: AWS SDKs and Tools Reference Guide, "Container credential provider" and "Service-specific endpoints";
systemd.exec(5), `EnvironmentFile=`.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import ssl
from pathlib import Path
from typing import NamedTuple

from sixfold_functions.deploy.agent import gateways, login, relay
from sixfold_functions.deploy.agent.gateway_client import REGION, Connection
from sixfold_functions.deploy.agent.settings import Settings

DIRECTORY = "role"
"""In the agent's data directory."""
PATH = "/credentials"
SERVICES = ("cloudwatch", "codecommit", "codedeploy", "codepipeline", "iam", "kms", "lambda", "sts")
"""The services that SDKs call at the gateway. All others, such as S3, keep their endpoints."""
_CA_BUNDLE = "ca.pem"
_ENVIRONMENT = "environment"
_PORT = "port"
_MACHINE_CA_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")


class Endpoint(NamedTuple):
    """The port of the credentials endpoint on 127.0.0.1, and the token that it requires."""

    port: int
    token: str

    def __repr__(self) -> str:
        return f"Endpoint(port={self.port})"


class RoleFiles:
    """Writes the files. The agent and its child process may do so at the same time. Methods raise OSError."""

    def __init__(self, settings: Settings, endpoint: Endpoint) -> None:
        self.directory = Path(settings.directory, DIRECTORY)
        self._settings = settings
        self._endpoint = endpoint
        # If another program takes the port, clients that still have the old one must not send it a valid token.
        self._token_path = self.directory / f"{endpoint.port}.token"

    def reset(self) -> None:
        """Replaces the token of the agent's last run."""
        self.directory.mkdir(mode=0o711, exist_ok=True)
        retained = {_CA_BUNDLE, _ENVIRONMENT, _PORT, self._token_path.name}
        for path in self.directory.iterdir():
            if path.name not in retained:
                path.unlink(missing_ok=True)
        _write(self.directory / _PORT, str(self._endpoint.port).encode())
        _write(self._token_path, self._endpoint.token.encode(), 0o644 if self._settings.role_users else 0o600)

    def update(self) -> None:
        """Brings the files up to date with the gateway's URL and certificate authority.

        Raises GatewayError if the URL or the certificate authority is not known.
        """
        if ca_pem := self._read_gateway_ca():
            # AWS_CA_BUNDLE replaces the authorities that an SDK trusts, and it must still verify other servers.
            _write(self.directory / _CA_BUNDLE, f"{ca_pem}\n".encode() + _read_machine_ca_bundle())
        lines = [f"{name}={shlex.quote(value)}\n" for name, value in self.build_environment(None).items()]
        _write(self.directory / _ENVIRONMENT, os.fsencode("".join(lines)))

    def build_environment(self, user: str | None) -> dict[str, str]:
        """Returns the variables with which AWS's SDKs use the role; none if `user` does not have it.

        None is the agent's own user. Raises GatewayError as `update` does.
        """
        if user not in (None, _get_own_user(), *self._settings.role_users):
            return {}
        url = Connection(self._settings).url()
        if gateways.read_zone_gateways(self._settings).is_relayed:
            url = f"https://{relay.HOST}:{self._endpoint.port}"
        region = self._find_region()
        environment = {
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"http://127.0.0.1:{self._endpoint.port}{PATH}",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(self._token_path),
            "AWS_REGION": region,
            "AWS_DEFAULT_REGION": region,
        }
        if self._read_gateway_ca():
            environment["AWS_CA_BUNDLE"] = str(self.directory / _CA_BUNDLE)
        return environment | {f"AWS_ENDPOINT_URL_{service.upper()}": url for service in SERVICES}

    def _read_gateway_ca(self) -> str:
        connection = Connection(self._settings)
        return connection.read_ca() if connection.url().startswith("https:") else ""

    def _find_region(self) -> str:
        if self._settings.region or self._settings.data_dir:
            return self._settings.region or REGION
        variables = login.read_environment_file(Path(self._settings.root, "etc", "environment"))
        return variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION") or REGION


def read_port(settings: Settings) -> int:
    """Returns the port of the agent's last run; 0 if it is not known."""
    try:
        port = int(Path(settings.directory, DIRECTORY, _PORT).read_bytes())
    except OSError, ValueError:
        return 0
    return port if 0 < port < 1 << 16 else 0


def _get_own_user() -> str:
    return login.build_user_environment(None).get("USER") or str(os.geteuid())


def _read_machine_ca_bundle() -> bytes:
    for path in filter(None, (ssl.get_default_verify_paths().cafile, *_MACHINE_CA_BUNDLES)):
        with contextlib.suppress(OSError):
            return Path(path).read_bytes()
    return b""


def _write(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Replaces a file atomically, unless it is up to date."""
    with contextlib.suppress(FileNotFoundError):
        if path.read_bytes() == content:
            return
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
        os.fchmod(file.fileno(), mode)
    draft.replace(path)

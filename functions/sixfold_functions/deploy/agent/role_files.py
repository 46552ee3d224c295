"""The files with which users of an instance find its role: for each user a token and an environment file.

The agent's own user and those of `--role-user` have them. The paths stay the same after a restart of the agent, so a
service can keep its environment. No file has AWS credentials; the token opens only `credentials_endpoint`.

Sources: AWS SDKs and Tools Reference Guide, "Container credential provider" and "Service-specific endpoints";
systemd.exec(5), `EnvironmentFile=`.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shlex
import ssl
from pathlib import Path
from typing import NamedTuple

from sixfold_functions.deploy.agent import login
from sixfold_functions.deploy.agent.gateway_client import REGION, Connection
from sixfold_functions.deploy.agent.settings import Settings

DIRECTORY = "role"
"""In the agent's data directory."""
PATH = "/credentials"
SERVICES = ("cloudwatch", "codecommit", "codedeploy", "codepipeline", "iam", "kms", "lambda", "sts")
"""The services that SDKs call at the gateway. All others, such as S3, keep their endpoints."""
_CA_BUNDLE = "ca.pem"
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
        self._own_user = _get_own_user()
        self._users = {self._own_user, *settings.role_users}

    def reset(self) -> None:
        """Deletes the files of users who no longer have the role, and replaces the tokens of the agent's last run."""
        self.directory.mkdir(mode=0o711, exist_ok=True)
        retained = {_CA_BUNDLE, _PORT}
        for user in self._users:
            retained |= {f"{user}.env", self._get_token_path(user).name}
        for path in self.directory.iterdir():
            if path.name not in retained:
                path.unlink(missing_ok=True)
        _write(self.directory / _PORT, str(self._endpoint.port).encode())
        self._write_tokens()

    def update(self) -> None:
        """Brings the files up to date with the machine's users, and with the gateway's URL and certificate authority.

        Raises GatewayError if the URL or the certificate authority is not known.
        """
        self._write_tokens()
        if ca_pem := self._read_gateway_ca():
            # AWS_CA_BUNDLE replaces the authorities that an SDK trusts, and it must still verify other servers.
            _write(self.directory / _CA_BUNDLE, f"{ca_pem}\n".encode() + _read_machine_ca_bundle())
        for user in self._users:
            lines = [f"{name}={shlex.quote(value)}\n" for name, value in self.build_environment(user).items()]
            _write(self.directory / f"{user}.env", os.fsencode("".join(lines)))

    def build_environment(self, user: str | None) -> dict[str, str]:
        """Returns the variables with which AWS's SDKs use the role; none if `user` does not have it.

        None is the agent's own user. Raises GatewayError as `update` does.
        """
        user = user or self._own_user
        if user not in self._users:
            return {}
        url = Connection(self._settings).url()
        region = self._find_region()
        environment = {
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"http://127.0.0.1:{self._endpoint.port}{PATH}",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(self._get_token_path(user)),
            "AWS_REGION": region,
            "AWS_DEFAULT_REGION": region,
        }
        if self._read_gateway_ca():
            environment["AWS_CA_BUNDLE"] = str(self.directory / _CA_BUNDLE)
        return environment | {f"AWS_ENDPOINT_URL_{service.upper()}": url for service in SERVICES}

    def _get_token_path(self, user: str) -> Path:
        # If another program takes the port, clients that still have the old one must not send it a valid token.
        return self.directory / f"{user}.{self._endpoint.port}.token"

    def _write_tokens(self) -> None:
        for user in self._users:
            path = self._get_token_path(user)
            try:
                uid = os.geteuid() if user == self._own_user else pwd.getpwnam(user).pw_uid
            except KeyError:  # a hook may create the user later
                path.unlink(missing_ok=True)
            else:
                _write(path, self._endpoint.token.encode(), reader_uid=uid)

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
    except (OSError, ValueError):
        return 0
    return port if 0 < port < 1 << 16 else 0


def _get_own_user() -> str:
    return login.build_user_environment(None).get("USER") or str(os.geteuid())


def _read_machine_ca_bundle() -> bytes:
    for path in filter(None, (ssl.get_default_verify_paths().cafile, *_MACHINE_CA_BUNDLES)):
        with contextlib.suppress(OSError):
            return Path(path).read_bytes()
    return b""


def _write(path: Path, content: bytes, *, reader_uid: int | None = None) -> None:
    """Replaces a file atomically, unless it is up to date. With `reader_uid`, only that user can read it."""
    uid = os.geteuid() if reader_uid is None else reader_uid
    mode = 0o644 if reader_uid is None else 0o600
    with contextlib.suppress(FileNotFoundError), path.open("rb") as current:
        status = os.fstat(current.fileno())
        if (status.st_uid, status.st_mode & 0o777) == (uid, mode) and current.read(len(content) + 1) == content:
            return
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
        os.fchmod(file.fileno(), mode)
        os.fchown(file.fileno(), uid, -1)
    draft.replace(path)

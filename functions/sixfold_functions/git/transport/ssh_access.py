"""The files of the SSH server, the owners of SSH keys, and the tokens that let SSH users call LFS over HTTP.

A token is valid for the LFS API of one repository, for a limited time, and only while its SSH key is active. IAM
policies decide what it may do there.
"""

from __future__ import annotations

import base64
import hmac
import re
from pathlib import Path

import msgspec
from starlette.types import Scope

from sixfold.files.state_file import StateFile
from sixfold.gateway.routes import Signer
from sixfold.network import credentials
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold_functions.iam import client as iam

TOKEN_TTL_S = 900
_USER = "ssh-key/"
_TOKEN = re.compile(r"(\d{1,12})\.[0-9a-f]{64}", re.ASCII)
_LFS_PATH = re.compile(r"/git/([^/]+)\.git/info/lfs/.+")
ANNOUNCEMENT = StateFile("git/.ssh/server.json", dict[str, str], on_damage="recreate")


def get_ssh_directory(data_dir: Path) -> Path:
    return data_dir / "git" / ".ssh"


def get_host_key_file(data_dir: Path) -> Path:
    # Not in `git/`, which compose.yaml shares with the builds' container.
    return data_dir / credentials.DIRECTORY / "ssh" / "host_key"


def announce(data_dir: Path, *, url: str, host_key: str) -> None:
    """Writes the SSH server's URL and public host key to the data directory, where other gateways read them."""
    ANNOUNCEMENT.write(get_ssh_directory(data_dir) / "server.json", {"url": url, "host_key": host_key})


def read_announcement(data_dir: Path) -> dict[str, str] | None:
    """Returns the SSH server's URL and public host key; None before the server's start."""
    return ANNOUNCEMENT.read(get_ssh_directory(data_dir) / "server.json")


async def find_key_owner(process: Process, key_id: str) -> Principal | None:
    """Returns the user who has an active SSH key with this id. Raises BusError."""
    session = iam.find_ssh_key_session(await iam.read_directory(process), key_id, int(process.clock.now()))
    return None if session is None else Principal(iam.USER, session.name, session)


class LfsTokens:
    """Issues and verifies the tokens with which SSH users call the Git LFS API over HTTP.

    A client sends its token as a password. The gateway verifies it by calling this class's method `authenticate`.
    """

    def __init__(self, process: Process) -> None:
        self._process = process

    def create_authorization(self, key_id: str, repository: str) -> str:
        """Creates an LFS token for an SSH key and a repository. Returns it as the value of an Authorization header."""
        token = self._sign_token(key_id, repository, int(self._process.clock.now()) + TOKEN_TTL_S)
        return "Basic " + base64.b64encode(f"{_USER}{key_id}:{token}".encode()).decode()

    async def authenticate(self, user: str, password: str, scope: Scope, _: Signer) -> Principal | None:
        """Checks a Git LFS token, given as `password`. Returns the user to whom it was issued over SSH.

        Returns None if the token is invalid or has expired.
        """
        if not user.startswith(_USER) or not get_host_key_file(self._process.data_dir).exists():
            return None
        key_id = user.removeprefix(_USER)
        token = _TOKEN.fullmatch(password)
        path_match = _LFS_PATH.fullmatch(scope["path"])
        if token is None or path_match is None or int(token[1]) < self._process.clock.now():
            return None
        if not hmac.compare_digest(self._sign_token(key_id, path_match[1], int(token[1])), password):
            return None
        return await find_key_owner(self._process, key_id)

    def _sign_token(self, key_id: str, repository: str, expires_at_s: int) -> str:
        secret = get_host_key_file(self._process.data_dir).read_bytes()
        message = msgspec.json.encode(["sixfold lfs token", key_id, repository, expires_at_s])
        return f"{expires_at_s}.{hmac.digest(secret, message, 'sha256').hex()}"

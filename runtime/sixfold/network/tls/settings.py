"""Whether a gateway serves TLS, and with which certificate."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from sixfold import errors
from sixfold.files.state_file import StateFile
from sixfold.network import addresses

MODE = "SIXFOLD_TLS"
"""Default of `--tls`. `auto`: the gateway serves TLS if it listens beyond loopback or has a certificate. `on`: always.
`proxy`: never, because a proxy terminates TLS."""
CERTIFICATE_FILE = "SIXFOLD_TLS_CERT"
"""Default of `--tls-cert`: PEM file with the gateway's certificate, followed by its intermediate certificates."""
KEY_FILE = "SIXFOLD_TLS_KEY"
"""Default of `--tls-key`: PEM file with the private key of the gateway's certificate, without a password."""
PUBLIC_URL = "SIXFOLD_PUBLIC_URL"
"""URL at which other machines reach the gateway. The URLs that it hands out for Git, LFS and webhooks begin with it."""
NAMES = "SIXFOLD_GATEWAY_NAMES"
"""Names that the gateway accepts in the `Host` header besides its own, separated by commas: of a proxy, a container or
in DNS. A generated certificate is valid for them."""

CA_SECRET = StateFile(
    "credentials/tls_ca.secret",
    str,
    on_damage="refuse",
    fix="restore it from a backup, or delete it and give all clients the new output of `sixfold tls ca`",
)
"""The secret from which the generated CA of a system without zones derives."""
MODES = ("auto", "on", "proxy")
OPTIONS = ("tls", "tls-cert", "tls-key")


class TlsSettings(NamedTuple):
    """The values of `--tls`, `--tls-cert` and `--tls-key`."""

    mode: str = "auto"
    certificate_file: str = ""
    key_file: str = ""

    def is_enabled(self, address: str) -> bool:
        """Whether a gateway that listens on the IP address `address` serves TLS."""
        if self.mode != "auto":
            return self.mode == "on"
        return bool(self.certificate_file) or not ipaddress.ip_address(address).is_loopback

    def to_options(self) -> dict[str, str]:
        """Returns the options of a gateway process with these settings, without dashes and without defaults."""
        values = zip(OPTIONS, self, TlsSettings(), strict=True)
        has_mode = self.mode != "auto" or MODE in os.environ  # the option must override the variable
        return {name: value for name, value, default in values if value != default or (name == "tls" and has_mode)}


def read(options: Mapping[str, str | None]) -> TlsSettings:
    """Returns the settings from a command's `options`, or else from the environment. Raises UsageError."""
    mode = options.get("tls") or os.environ.get(MODE) or "auto"
    certificate_file = options.get("tls-cert") or os.environ.get(CERTIFICATE_FILE, "")
    key_file = options.get("tls-key") or os.environ.get(KEY_FILE, "")
    if mode not in MODES:
        raise errors.UsageError(f"--tls or {MODE}: expected one of {', '.join(MODES)}, found {mode!r}")
    if bool(certificate_file) != bool(key_file):
        raise errors.UsageError(
            f"expected both --tls-cert and --tls-key ({CERTIFICATE_FILE}, {KEY_FILE}), found only one; add the other"
        )
    if not certificate_file:
        return TlsSettings(mode)
    if mode == "proxy":
        raise errors.UsageError("with --tls proxy the gateway uses no certificate; omit it, or omit --tls-cert")
    # Links are not resolved, because a renewal often replaces a link.
    return TlsSettings(mode, str(Path(certificate_file).absolute()), str(Path(key_file).absolute()))


def get_public_url() -> str:
    """Returns the URL at which other machines reach the gateway; empty if it is not set. Raises UsageError."""
    url = os.environ.get(PUBLIC_URL, "").rstrip("/")
    is_origin = re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?", url)
    if url and not (is_origin and addresses.has_valid_address(url)):
        raise errors.UsageError(f"{PUBLIC_URL}: expected https://HOST or https://HOST:PORT, found {url!r}")
    return url


def parse_names(environment: Mapping[str, str]) -> list[str]:
    """Returns the further host names of the gateway that `environment` sets."""
    names = (name.strip().lower() for name in environment.get(NAMES, "").split(","))
    return [name for name in names if name]

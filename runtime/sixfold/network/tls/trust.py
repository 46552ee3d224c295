"""The certificates that Sixfold's clients trust when they connect to a gateway."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from sixfold import errors

if TYPE_CHECKING:
    import ssl

CA_FILE = "SIXFOLD_CA_FILE"
"""PEM file with further certificate authorities that are trusted for a gateway, for example the output of `sixfold tls
ca` on another machine."""
DIRECTORY = "tls"


def get_ca_path(data_dir: Path) -> Path:
    """Returns the file with the certificate authorities that clients on other machines need."""
    return data_dir / DIRECTORY / "ca.pem"


def get_bundle_path(data_dir: Path) -> Path:
    """Returns the file that clients on this machine trust: the authorities, and the operator's current certificate."""
    return data_dir / DIRECTORY / "bundle.pem"


def find_bundle(url: str, data_dir: Path) -> Path | None:
    """Returns the file that verifies the gateway of `data_dir` at `url`; None if that URL has no TLS."""
    return get_bundle_path(data_dir).absolute() if url.startswith("https:") else None


def create_context(url: str, data_dir: Path | None, *, ca_file: str = "") -> ssl.SSLContext:
    """Returns the TLS context for the gateway at `url`. It always verifies the certificate and the host name.

    It trusts the gateway of `data_dir`, `ca_file`, SIXFOLD_CA_FILE and the machine's authorities. Raises UsageError.
    """
    import ssl  # slow to import

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not url.startswith("https:"):
        return context
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the bundle may lack the root of the operator's certificate
    paths = [path for path in (ca_file, os.environ.get(CA_FILE)) if path]
    if data_dir is not None and os.access(get_bundle_path(data_dir), os.R_OK):
        paths.append(str(get_bundle_path(data_dir)))
    for path in paths:
        try:
            context.load_verify_locations(path)
        except OSError as error:
            raise errors.UsageError(
                f"expected PEM certificates in {path}, saved as UTF-8 ({error.strerror}); `sixfold tls ca` prints "
                "those of a gateway"
            ) from error
    if not (paths and url.startswith("https://127.0.0.1:")):  # loading them is slow, and none of them covers loopback
        context.load_default_certs()
    return context


def create_zone_context(url: str, data_dir: Path) -> ssl.SSLContext:
    """Like `create_context`, for another zone's gateway. It also trusts the CA that derives from the zones' secret."""
    from sixfold.network.tls import authority  # slow to import

    context = create_context(url, None)
    context.load_verify_locations(cadata=authority.to_pem([authority.open_authority(data_dir).certificate]).decode())
    return context

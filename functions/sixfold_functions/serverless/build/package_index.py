"""The machine's settings of pip and uv, in the form that uv needs in a sandbox.

Sources: pip's "Configuration"; uv's "Configuration files" and "Environment variables".
"""

from __future__ import annotations

import configparser
import contextlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

_PASSED_ON = re.compile(
    r"UV_(\w*INDEX\w*|FIND_LINKS|OFFLINE|INSECURE_HOST|HTTP_\w+|EXCLUDE_NEWER)|SSL_(CERT_FILE|CERT_DIR|CLIENT_CERT)"
    r"|(?i:(https?|all|no)_proxy)"
)
_PIP_SETTINGS = ("index-url", "extra-index-url", "find-links", "no-index", "trusted-host", "cert", "proxy")


class IndexSettings(NamedTuple):
    """Where uv finds packages. All parts can contain credentials."""

    options: list[str]
    """Lines of a requirements file."""
    variables: dict[str, str]
    readable: list[Path]


def read_settings(environ: Mapping[str, str], project_options: Sequence[str]) -> IndexSettings:
    """Returns the machine's settings, with the options of a project. Its index replaces that of pip."""
    home = Path(environ.get("HOME") or "/nonexistent")
    config_home = Path(environ.get("XDG_CONFIG_HOME") or home / ".config")
    pip = _read_pip_settings(environ, home, config_home)
    if any(option.startswith(("-i", "--index-url")) for option in project_options):
        pip.pop("index-url", None)
    options = ["--no-index"] if pip.get("no-index", "").lower() in ("1", "true", "yes", "on") else []
    links = [link for link in pip.get("find-links", "").split() if "://" in link or os.path.isabs(link)]
    links = [link for link in links if "://" in link or os.path.exists(link)]  # pip only warns
    options += [f"--find-links {link}" for link in links]
    options += [f"--{name} {url}" for name in ("index-url", "extra-index-url") for url in pip.get(name, "").split()]

    netrc = environ.get("NETRC") or str(home / ".netrc")
    variables = {"UV_SYSTEM_CERTS": "1", "XDG_CONFIG_HOME": str(config_home), "NETRC": netrc}
    translations = {"SSL_CERT_FILE": "cert", "ALL_PROXY": "proxy", "UV_INSECURE_HOST": "trusted-host"}
    variables |= {variable: " ".join(pip[name].split()) for variable, name in translations.items() if pip.get(name)}
    variables |= {name: value for name, value in environ.items() if _PASSED_ON.fullmatch(name)}

    locations = [*links, *pip.get("index-url", "").split(), *variables.get("UV_FIND_LINKS", "").split(",")]
    locations += [
        netrc,
        str(config_home / "uv"),
        variables.get("SSL_CERT_FILE", ""),
        variables.get("SSL_CLIENT_CERT", ""),
    ]
    paths = [Path(location.removeprefix("file://")) for location in locations]
    readable = [path for path in paths if path.is_absolute() and os.access(path, os.R_OK)]
    return IndexSettings([*options, *project_options], variables, [path for path in readable if path.parts[1] != "etc"])


def _read_pip_settings(environ: Mapping[str, str], home: Path, config_home: Path) -> dict[str, str]:
    files = [
        f"{parent}/pip.conf" for parent in ("/etc/xdg/pip", "/etc", home / ".pip", config_home / "pip", sys.prefix)
    ]
    named_file = environ.get("PIP_CONFIG_FILE", "")
    parser = configparser.RawConfigParser()
    for path in [] if named_file == os.devnull else [*files, named_file]:
        with contextlib.suppress(configparser.Error, UnicodeError):
            parser.read(path)
    sections = [section for section in ("global", "install") if parser.has_section(section)]
    settings = {name.replace("_", "-"): value for section in sections for name, value in parser.items(section)}
    for name in _PIP_SETTINGS:
        if value := environ.get("PIP_" + name.upper().replace("-", "_")):
            settings[name] = value
    return settings

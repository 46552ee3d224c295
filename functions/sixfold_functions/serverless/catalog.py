"""The catalog of released applications, and the status that the host reports."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold_events.types.serverless import ServerlessCatalogChanged, ServerlessStatusChanged
from sixfold_functions.serverless.model import LIVE, Alias, Application, FunctionStatus, Release, Version
from sixfold_functions.shared.catalog import Entries, Kind, Store

APPLICATIONS = Kind("application", Application)
"""By name."""
VERSIONS = Kind("version", Version)
"""By `format_key(application, number)`."""
ALIASES = Kind("alias", Alias)
"""By `format_key(application, name)`."""
RELEASES = Kind("release", Release)
"""By id."""
FUNCTIONS = Kind("function", FunctionStatus)
"""By the function's name."""


def format_key(application: str, qualifier: int | str) -> str:
    """Returns the key of a version or an alias."""
    return f"{application}/{qualifier}"


class Catalog(Entries):
    """What should run. The host follows it."""

    kinds = (APPLICATIONS, VERSIONS, ALIASES, RELEASES)

    def get_version(self, application: str, number: int) -> Version | None:
        """Returns a version of an application, with the current secrets; None if it does not exist."""
        version = self[VERSIONS].get(format_key(application, number))
        alias = self.get_alias(application, LIVE)
        return replace(version, secrets=alias.secrets) if version and alias and alias.secrets.names else version

    def get_alias(self, application: str, name: str) -> Alias | None:
        """Returns an alias of an application; None if it does not exist."""
        return self[ALIASES].get(format_key(application, name))


class Status(Entries):
    """What runs. Only the host writes it."""

    kinds = (FUNCTIONS,)


STORE = Store(ServerlessCatalogChanged, Catalog)
STATUS = Store(ServerlessStatusChanged, Status)

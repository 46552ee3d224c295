"""The changes of the catalog that `sixfold release` and Lambda's API share. Free of I/O.

Compute and write them within `STORE.lock`. A crash can store only the first changes of a list, so their order matters.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from sixfold_functions.serverless.catalog import ALIASES, APPLICATIONS, RELEASES, VERSIONS, Catalog, format_key
from sixfold_functions.serverless.model import Alias, Application, Canary, Release, Secrets, Version
from sixfold_functions.shared.catalog import Change

PREVIOUS_VERSIONS_MAX = 10
"""How many versions an alias can go back."""
RELEASES_MAX = 20
"""The finished releases that are kept for each application."""


class Publication(NamedTuple):
    """A version with its number, and the changes that store it."""

    version: Version
    changes: list[Change]


def list_versions(catalog: Catalog, application: str) -> list[Version]:
    """Returns the versions of an application, lowest number first."""
    versions = [version for version in catalog[VERSIONS].values() if version.application == application]
    return sorted(versions, key=lambda version: version.number)


def list_aliases(catalog: Catalog, application: str) -> list[Alias]:
    """Returns the aliases of an application, by name."""
    aliases = [alias for alias in catalog[ALIASES].values() if alias.application == application]
    return sorted(aliases, key=lambda alias: alias.name)


def list_releases(catalog: Catalog, application: str) -> list[Release]:
    """Returns the releases and rollbacks of an application, newest first."""
    releases = [release for release in catalog[RELEASES].values() if release.application == application]
    return sorted(releases, key=lambda release: release.started_at_ms)[::-1]


def map_functions(catalog: Catalog) -> dict[str, str]:
    """Returns the application of each function that a live version declares."""
    versions = filter(None, map(catalog.get_live_version, catalog[APPLICATIONS]))
    return {declaration.name: version.application for version in versions for declaration in version.declarations}


def has_same_content(first: Version, second: Version) -> bool:
    """Returns whether two versions have the same code, dependencies and configuration."""
    is_same_code = replace(first.code, commit="") == replace(second.code, commit="")
    return is_same_code and first.configuration == second.configuration


def publish_version(application: Application, draft: Version) -> Publication:
    """Gives `draft` the application's next number. The changes also store the application, which may be new."""
    number = application.last_number + 1
    version = replace(draft, number=number)
    changes = [
        APPLICATIONS.put(application.name, replace(application, last_number=number)),
        VERSIONS.put(format_key(application.name, number), replace(version, secrets=Secrets())),
    ]
    return Publication(version, changes)


def move_alias(catalog: Catalog, application: str, name: str, number: int, canary: Canary | None = None) -> Alias:
    """Returns the next revision of an alias, which may be new, with this version and this canary.

    The version that it leaves becomes the first of its previous ones.
    """
    alias = catalog.get_alias(application, name)
    if alias is None:
        return Alias(application=application, name=name, number=number, revision=1, canary=canary)
    previous = [other for other in (alias.number, *alias.previous_numbers) if other != number]
    return replace(
        alias,
        number=number,
        revision=alias.revision + 1,
        previous_numbers=tuple(previous[:PREVIOUS_VERSIONS_MAX]),
        canary=canary,
    )


def roll_back_alias(alias: Alias, number: int) -> Alias:
    """Returns the next revision of an alias, with an earlier version and no canary.

    No later rollback returns to the versions that it leaves or skips.
    """
    previous = alias.previous_numbers
    if number in previous:
        previous = previous[previous.index(number) + 1 :]
    return replace(alias, number=number, revision=alias.revision + 1, previous_numbers=previous, canary=None)


def put_alias(alias: Alias) -> Change:
    """Returns the change that stores an alias."""
    return ALIASES.put(format_key(alias.application, alias.name), alias)


def delete_application(catalog: Catalog, name: str) -> list[Change]:
    """Returns the changes that delete an application with its aliases, versions and releases."""
    return [
        *(ALIASES.delete(format_key(name, alias.name)) for alias in list_aliases(catalog, name)),
        *(VERSIONS.delete(format_key(name, version.number)) for version in list_versions(catalog, name)),
        *(RELEASES.delete(release.id) for release in list_releases(catalog, name)),
        APPLICATIONS.delete(name),
    ]


def delete_history(catalog: Catalog, application: str) -> list[Change]:
    """Returns the changes that delete old releases, and the old versions to which no alias can return."""
    versions = list_versions(catalog, application)
    needed = {version.number for version in versions[-PREVIOUS_VERSIONS_MAX:]}
    for alias in list_aliases(catalog, application):
        needed.update(alias.numbers, alias.previous_numbers)
    numbers = [version.number for version in versions if version.number not in needed]
    releases = list_releases(catalog, application)
    if application not in catalog[APPLICATIONS]:  # all names without an application share one limit
        releases = [
            release for release in catalog[RELEASES].values() if release.application not in catalog[APPLICATIONS]
        ]
        releases.sort(key=lambda release: -release.started_at_ms)
    finished = [release for release in releases if release.finished_at_ms is not None]
    return [
        *(VERSIONS.delete(format_key(application, number)) for number in numbers),
        *(RELEASES.delete(release.id) for release in finished[RELEASES_MAX:]),
    ]

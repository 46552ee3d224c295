"""Finds the version that gets a call, and the limits of that call. Free of I/O."""

from __future__ import annotations

import re

from sixfold.aws_lambda.execution_environment import VERSION
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import APPLICATIONS, Catalog
from sixfold_functions.serverless.model import LATEST, LIVE, Alias, Application, Version

CONCURRENCY_MAX = 64
"""The calls that the host runs at once. Functions without a reservation share what the others have not reserved."""
UNRESERVED_MIN = 16
"""The part of `CONCURRENCY_MAX` that cannot be reserved."""
TIMEOUT_S_MAX = 900
"""Lambda's longest time limit."""
_NUMBER = re.compile(r"[1-9][0-9]{0,9}")
"""One spelling for each number, so that a policy's Deny of a version holds."""


def format_number(number: int) -> str:
    """Returns Lambda's name for a version."""
    return VERSION if number == LATEST else str(number)


def parse_number(qualifier: str) -> int | None:
    """Returns the number of the version that Lambda names `qualifier`; None if that is not the name of a version."""
    if qualifier == VERSION:
        return LATEST
    return int(qualifier) if _NUMBER.fullmatch(qualifier) else None


def find_application(catalog: Catalog, name: str) -> Application | None:
    """Returns the application that has this name, or that declares this function.

    An application without a current version does not count: it is not yet created, or already half deleted.
    """
    applications = catalog[APPLICATIONS]
    application = applications.get(name) or applications.get(changes.map_functions(catalog).get(name, ""))
    return application if application and find_version(catalog, application, "") else None


def find_version(catalog: Catalog, application: Application, qualifier: str, sample: float = 1.0) -> Version | None:
    """Returns the version for a qualifier; None if there is none.

    An alias sends a call to its canary if `sample`, a random number from 0 to 1, is below the canary's weight.
    """
    qualifier = qualifier or VERSION
    if application.kind == "module" and qualifier == VERSION:
        qualifier = LIVE
    number = parse_number(qualifier)
    if number is None and (alias := catalog.get_alias(application.name, qualifier)):
        number = _choose_number(alias, sample)
    return None if number is None else catalog.get_version(application.name, number)


def _choose_number(alias: Alias, sample: float) -> int:
    return alias.canary.number if alias.canary and sample < alias.canary.weight else alias.number


def list_reservations(catalog: Catalog) -> dict[str, int]:
    """Returns the reserved concurrency by the id of its application."""
    return {
        application.id: application.reserved_concurrency
        for application in catalog[APPLICATIONS].values()
        if application.reserved_concurrency is not None
    }

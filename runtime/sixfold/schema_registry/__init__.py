"""Client of a schema registry, Confluent's or the gateway's own: resolves ids, registers schemas.

`settings.py` has the configuration, `client.py` implements the API. `resolver.py` finds and publishes schemas for a
process. `registration.py` implements `sixfold schemas register`. Without a registry, schemas are stored on the bus
(`announcements.py`).
"""

from __future__ import annotations

from sixfold import errors
from sixfold_events import DecodeError

# Errors of the registry client. They are defined here so that handling them does not import the client.


class RegistryError(errors.SixfoldError):
    """The registry rejected a request, or returned an unusable schema.

    `status` is the HTTP status (0 for an unusable schema), `code` the registry's error code (0 if it sent none).
    """

    def __init__(self, message: str, *, status: int = 0, code: int = 0) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class NotRegisteredError(RegistryError):
    """The subject, version or schema does not exist."""


class IncompatibleError(RegistryError):
    """The schema violates the subject's compatibility level."""


class UnusableSchemaError(RegistryError, errors.DeclarationError, DecodeError):
    """No record with this registered schema can be read. It stops a function; a tool shows the record undecoded."""


class OtherFormatError(UnusableSchemaError):
    """A record has a schema of another format than its class. It may be a stray one, so it is only a dead letter."""


class RegistryUnavailableError(errors.TemporaryError):
    """No registry responds. A retry may help."""


class SchemaUnavailableError(errors.TemporaryError):
    """The schema id of a record is not known yet. A retry may help."""

"""The catalog of pipelines: JSON documents in the topic `pipeline.catalog`, with times in Unix seconds.

| kind | key | members |
|---|---|---|
| pipeline | name | `declaration` (`PipelineDeclaration`), `inFile`, `created`, `updated`, `defined` (see `model.Pipeline`) |
| connection | local repository | `remote`: the repository's full name at its host, for example `team/web`; see `connections/` |

Only the function `pipeline.advance` writes pipelines. `api/` describes the other kinds.
"""

from __future__ import annotations

import msgspec

from sixfold.gateway.aws import account
from sixfold_events.types.pipeline import PipelineCatalogChanged
from sixfold_functions.catalog import Document, Documents, Store
from sixfold_functions.pipeline.model import Declaration


def to_arn(name: str) -> str:
    """Returns the ARN that policies use for `name`, which is a pipeline's name or `<pipeline>/<stage>/<action>`.

    `name` may also be `actiontype:KEY` or `webhook:NAME`. The ARN has the system's own region.
    """
    return f"arn:aws:codepipeline:{account.REGION}:{account.ACCOUNT}:{name}"


class Catalog(Documents):
    """The current documents in the topic `pipeline.catalog`, with the parsed declaration of each pipeline."""

    def __init__(self) -> None:
        super().__init__()
        self.declarations: dict[str, Declaration] = {}
        """By the pipeline's name."""

    def index(self, kind: str, key: str, before: Document | None, after: Document | None) -> None:
        if kind == "pipeline" and after:
            self.declarations[key] = msgspec.convert(after["declaration"], Declaration)
        elif kind == "pipeline":
            self.declarations.pop(key, None)


STORE = Store(PipelineCatalogChanged, Catalog)
read, lock, write = STORE.read, STORE.lock, STORE.write

"""The catalog of pipelines: the entries of the topic `pipeline.catalog`, with times in Unix seconds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from sixfold.gateway.aws import account
from sixfold_events.types.pipeline import PipelineCatalogChanged
from sixfold_events.unique_ids import NO_PIPELINE, PipelineId, RepositoryId
from sixfold_functions.pipeline.model import Declaration
from sixfold_functions.pipeline.names import NameIndex
from sixfold_functions.shared.catalog import Entries, Kind, Store

Document = dict[str, Any]
"""A part of a request or a response of CodePipeline's API."""
Provider = Literal["github", "bitbucket"]


class PipelineEntry(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The current version of a pipeline."""

    declaration: Document
    """CodePipeline's `PipelineDeclaration`, as GetPipeline returns it. `Catalog.declarations` has it parsed."""
    in_file: bool
    """Whether it comes from a `pipeline.yaml`."""
    created_s: float
    updated_s: float
    defined: int
    """As in `model.Pipeline`."""


class PipelineVersion(msgspec.Struct, frozen=True):
    """An earlier version of a pipeline."""

    declaration: Document


class ResourceTags(msgspec.Struct, frozen=True):
    """The tags of a pipeline, a custom action type or a webhook."""

    tags: dict[str, str]


class ArtifactCounts(msgspec.Struct, frozen=True, rename="camel"):
    """How many artifacts an action may have. CodePipeline's `ArtifactDetails`."""

    minimum_count: int
    maximum_count: int


class ConfigurationProperty(msgspec.Struct, frozen=True, kw_only=True):
    """A setting of the actions of one type. CodePipeline's `ActionConfigurationProperty`."""

    name: str
    required: bool
    key: bool
    secret: bool
    queryable: bool | None = None
    description: str | None = None
    type: str | None = None


class ActionType(msgspec.Struct, frozen=True, kw_only=True):
    """A type of action or rule. CodePipeline's `ActionType`."""

    id: dict[str, str]
    """`owner`, `category`, `provider` and `version`, as in requests."""
    inputs: ArtifactCounts = msgspec.field(name="inputArtifactDetails")
    outputs: ArtifactCounts = msgspec.field(name="outputArtifactDetails")
    properties: tuple[ConfigurationProperty, ...] = msgspec.field(name="actionConfigurationProperties")
    settings: dict[str, str] | None = None
    """Links that AWS's console shows. Sixfold only returns them."""


class WebhookFilter(msgspec.Struct, frozen=True, rename="camel"):
    """A condition on the body of a webhook's request. CodePipeline's `WebhookFilterRule`."""

    json_path: str
    match_equals: str | None = None


class WebhookDefinition(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Which requests a webhook accepts, and which pipeline it starts. CodePipeline's `WebhookDefinition`."""

    name: str
    target_pipeline: str
    target_action: str
    filters: tuple[WebhookFilter, ...]
    authentication: str
    authentication_configuration: dict[str, str]


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """A webhook. The secret in its definition is masked."""

    id: str
    """The random part of its URL."""
    definition: WebhookDefinition
    pipeline_id: PipelineId = NO_PIPELINE
    """The target's id; empty if the target did not exist when the webhook was stored."""


class Connection(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The link between a repository at GitHub or Bitbucket and its local mirror. It is stored by the mirror's name."""

    repository: str
    """Name of the local mirror."""
    repository_id: RepositoryId
    """Id of the mirror, so that a new repository with the same name does not count as connected."""
    provider: Provider
    remote: str
    """Full name at the provider, for example `team/web`."""
    url: str
    api_url: str
    forks: bool
    """Whether pull requests from forks start pipelines."""


PIPELINES = Kind("pipeline", PipelineEntry)
"""By id. Only the function `pipeline.advance` writes them."""
VERSIONS = Kind("version", PipelineVersion)
"""By `<pipeline>/<version>`."""
TAGS = Kind("tags", ResourceTags)
"""By a pipeline's id, or by the last part of the resource's ARN: `actiontype:KEY` or `webhook:NAME`."""
ACTION_TYPES = Kind("actiontype", ActionType)
"""By `Custom/<category>/<provider>/<version>`."""
WEBHOOKS = Kind("webhook", Webhook)
"""By name."""
CONNECTIONS = Kind("connection", Connection)
"""By the name of the local mirror."""


def to_arn(name: str) -> str:
    """Returns the ARN that policies use for `name`, which is a pipeline's name or `<pipeline>/<stage>/<action>`.

    `name` may also be `actiontype:KEY` or `webhook:NAME`. The ARN has the system's own region.
    """
    return f"arn:aws:codepipeline:{account.REGION}:{account.ACCOUNT}:{name}"


class Catalog(Entries):
    """The current entries of the topic `pipeline.catalog`, with the parsed declaration of each pipeline."""

    kinds = (PIPELINES, VERSIONS, TAGS, ACTION_TYPES, WEBHOOKS, CONNECTIONS)

    def __init__(self) -> None:
        super().__init__()
        self.declarations: dict[str, Declaration] = {}
        """By the pipeline's name."""
        self.pipelines: dict[str, PipelineEntry] = {}
        """By name."""
        self._names = NameIndex()

    def index(self, kind: str, key: str, before: object, after: object) -> None:
        if kind != PIPELINES.name:
            return
        changed = after if isinstance(after, PipelineEntry) else None
        for name in self._names.update(PipelineId(key), changed.declaration["name"] if changed else ""):
            owner = self._names.get_id(name)
            entry = changed if owner == key else self[PIPELINES].get(owner)
            if entry is None:
                del self.pipelines[name], self.declarations[name]
            else:
                self.pipelines[name] = entry
                self.declarations[name] = msgspec.convert(entry.declaration, Declaration)

    def get_id(self, name: str) -> PipelineId:
        """Returns the id of the pipeline `name`; empty if there is none."""
        return self._names.get_id(name)

    def get_tags_key(self, resource: str) -> str:
        """Returns the key in `TAGS` for `resource`, which is the last part of an ARN."""
        return self.get_id(resource) or resource

    def get_tags(self, resource: str) -> Mapping[str, str]:
        """Returns the tags of `resource`, which is the last part of an ARN."""
        entry = self[TAGS].get(self.get_tags_key(resource))
        return entry.tags if entry else {}

    def is_from_api(self, name: str) -> bool:
        """Returns whether the pipeline `name` exists and was created with the API, not from a `pipeline.yaml`."""
        entry = self.pipelines.get(name)
        return entry is not None and not entry.in_file


STORE = Store(PipelineCatalogChanged, Catalog)
read = STORE.read
lock = STORE.lock
write = STORE.write

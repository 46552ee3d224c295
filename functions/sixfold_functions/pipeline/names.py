"""Translates between the names that users give and the ids that pipelines store."""

from __future__ import annotations

from msgspec.structs import replace

from sixfold.process import Process
from sixfold_events.types.pipeline import Artifact, Origin
from sixfold_events.unique_ids import NO_PIPELINE, PipelineId
from sixfold_functions.git import client as git
from sixfold_functions.pipeline.model import Work


class NameIndex:
    """Finds the pipeline that has a name.

    Several pipelines can claim one name. A pipeline of the API then hides the others. Otherwise the latest claim wins.
    """

    def __init__(self) -> None:
        self._names: dict[PipelineId, str] = {}
        self._claims: dict[str, list[PipelineId]] = {}

    def update(self, pipeline_id: PipelineId, name: str) -> set[str]:
        """Sets the name of a pipeline; empty if it was deleted. Returns its old and its new name."""
        old_name = self._names.get(pipeline_id, "")
        if old_name and old_name != name:
            del self._names[pipeline_id]
            self._claims[old_name].remove(pipeline_id)
            if not self._claims[old_name]:
                del self._claims[old_name]
        if name and old_name != name:
            self._names[pipeline_id] = name
            self._claims.setdefault(name, []).append(pipeline_id)
        return {old_name, name} - {""}

    def get_id(self, name: str) -> PipelineId:
        """Returns the id of the pipeline `name`; empty if there is none."""
        claims = self._claims.get(name, [NO_PIPELINE])
        return PipelineId(name) if name in claims else claims[-1]


def with_current_name[T: (Artifact, Origin)](process: Process, reference: T) -> T:
    """Returns a reference to a commit with the current name of its repository.

    If the repository was deleted, the name is one that no repository can have.
    """
    if not reference.repository:
        return reference
    name = git.open_repositories(process).find_name(reference.repository_id, reference.repository)
    return replace(reference, repository=name or f"{reference.repository} (deleted)")


def with_current_names(process: Process, work: Work) -> Work:
    """Returns `work` with the current names of the repositories of its origin and its inputs."""
    origin = None if work.origin is None else with_current_name(process, work.origin)
    inputs = {name: with_current_name(process, artifact) for name, artifact in work.inputs.items()}
    return replace(work, origin=origin, inputs=inputs)

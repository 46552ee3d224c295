"""Reads botocore's models of AWS APIs. Its imports take 4 MB, so `models.load_model` imports it at the first call."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from botocore.loaders import JSONFileLoader, Loader
from botocore.model import ServiceModel


class _ModelFiles(JSONFileLoader):  # type: ignore[misc]  # botocore has no types
    """Loads botocore's models of AWS APIs without their documentation, which would take 40 % of their memory."""

    def _load_file(self, full_path: str, open_method: Callable[..., Any]) -> Any:
        if not Path(full_path).is_file():
            return None
        with open_method(full_path, "rb") as file:
            return json.loads(file.read(), object_pairs_hook=_strip_documentation)


def _strip_documentation(members: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: value for name, value in members if name != "documentation" or not isinstance(value, str)}


def read_model(name: str) -> ServiceModel:
    """Reads the model of the AWS service `name`."""
    return ServiceModel(Loader(file_loader=_ModelFiles()).load_service_model(name, "service-2"), name)

"""The objects of Kubernetes that run the controller of releases in one namespace."""

from __future__ import annotations

import json
from typing import Any

import yaml

from sixfold.generate import templates
from sixfold.machine.kubernetes import build_tolerations

NAME = "sixfold-controller"
PORT = 6480


def build_objects(image: str, bus_url: str) -> list[dict[str, Any]]:
    """Returns the ServiceAccount, its Role and RoleBinding, and the Deployment. They name no namespace."""
    values = {"name": NAME, "port": PORT, "image": image, "bus_url": bus_url, "tolerations": build_tolerations()}
    quoted = {name: json.dumps(value) for name, value in values.items()}  # JSON is valid YAML
    return list(yaml.safe_load_all(templates.render("controller.yaml", quoted)))

"""Kubernetes fulfils the contract of platforms."""

from __future__ import annotations

import pytest
from tests.cloud.serverless.contract import OutageContract, PlatformContract

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]
"""The first run builds the images."""


class TestKubernetes(PlatformContract, OutageContract):
    pass

"""What the gateway knows of AWS's APIs before it loads their models agrees with these models."""

from __future__ import annotations

import pytest
from tests.framework.gateway.conftest import RunningGateway

from sixfold import capability
from sixfold.catalog import load_catalog
from sixfold.gateway.aws.service import Address
from sixfold.gateway.routes import Gateway
from sixfold_functions.aws_lambda.bindings import BINDINGS
from sixfold_functions.shared.aws import models


@pytest.mark.asyncio(loop_scope="module")
async def test_each_service_has_the_address_of_its_model(shared: RunningGateway) -> None:
    gateway = Gateway(shared.process, shared.url)
    for provider in load_catalog().capabilities:
        if provider.routes:
            capability.resolve(provider.routes)(gateway)
    assert {"iam", "kms", "sts"} <= {aws_service.name for aws_service in gateway.aws}
    for aws_service in gateway.aws:
        model = models.load_model(aws_service.name)
        protocol = model.metadata["protocol"]
        if protocol in ("json", "query"):
            version = model.metadata["targetPrefix" if protocol == "json" else "apiVersion"]
            assert Address(protocol, version) in aws_service.addresses, aws_service.name
        if any(address.protocol == "query" for address in aws_service.addresses):
            shapes = [model.shape_for(name) for name in model.shape_names]
            members = [member for shape in shapes for member in getattr(shape, "members", {}).values()]
            assert not any(shape.serialization.get("flattened") for shape in (*shapes, *members)), aws_service.name


def test_each_operation_of_lambda_has_the_method_and_the_path_of_its_model() -> None:
    model = models.load_model("lambda")
    for name, binding in BINDINGS.items():
        http = model.operation_model(name).http
        assert binding == (http["method"], http["requestUri"]), name

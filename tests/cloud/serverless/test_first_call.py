"""The host starts when the first function is created."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import boto3
import botocore.config
import pytest
from tests.cloud.serverless import systems
from tests.cloud.serverless.lambda_cloud import TRUST, pack

from sixfold.files import system_file
from sixfold.network import credentials
from sixfold_functions.aws_lambda.api import RUNTIME


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_call_immediately_after_the_first_function_is_created_needs_no_retry(tmp_path: Path) -> None:
    with systems.run_serverless(tmp_path) as sixfold, contextlib.ExitStack() as stack:
        assert "serverless.host" not in {process["name"] for process in sixfold.json("status")["processes"]}
        secret = credentials.read_token(credentials.bootstrap(sixfold.data_dir))
        session = boto3.Session("bootstrap", secret, None, "local")
        url = system_file.read_gateway_url(sixfold.data_dir)
        config = botocore.config.Config(retries={"total_max_attempts": 1}, proxies={})
        iam, functions = (
            stack.enter_context(contextlib.closing(session.client(service, endpoint_url=url, config=config)))
            for service in ("iam", "lambda")
        )
        role = iam.create_role(RoleName="orders", AssumeRolePolicyDocument=TRUST)["Role"]["Arn"]

        functions.create_function(
            FunctionName="orders", Runtime=RUNTIME, Role=role, Handler="orders.handler", Code={"ZipFile": pack()}
        )
        response = functions.invoke(FunctionName="orders", Payload="{}")

        assert json.load(response["Payload"])["label"] == "one"

"""Calls an AWS API of the running gateway. Commands use it for operations that only the gateway serves."""

from __future__ import annotations

import asyncio
import functools
import io
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sixfold import errors
from sixfold.concurrency.waits import Wait
from sixfold.files import system_file
from sixfold.gateway.aws import account
from sixfold.network import credentials
from sixfold.network.tls import trust

if TYPE_CHECKING:
    import ssl

_TIMEOUT_S = 60.0


async def call(
    data_dir: Path, service: str, method: str, client_options: Mapping[str, str] | None = None, /, **parameters: Any
) -> dict[str, Any]:
    """Calls boto3's `method` of `service`, and returns the response with all pages.

    The caller is the operator, unless `client_options` has other credentials for boto3's client. A parameter that is
    None is omitted. Raises UsageError if no gateway runs or a parameter is malformed, and SixfoldError if the call is
    rejected or fails.
    """
    from botocore.exceptions import BotoCoreError, ClientError, ParamValidationError  # slow to import

    url = system_file.require_gateway_url(data_dir)
    options = client_options or {
        "region_name": account.REGION,
        "aws_access_key_id": credentials.BOOTSTRAP.removesuffix(".token"),
        "aws_secret_access_key": credentials.read_token(data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP),
    }
    arguments = {name: value for name, value in parameters.items() if value is not None}
    try:
        with Wait(f"waiting for the gateway at {url}"):
            client = await asyncio.to_thread(_create_client, service, url, options)
            if url.startswith("https:"):
                context = trust.create_context(url, data_dir)
                client.meta.events.register("before-send", functools.partial(_send_over_tls, context))
            response = await asyncio.to_thread(_send, client, method, arguments)
    except ClientError as error:
        details = error.response.get("Error", {})
        raise errors.SixfoldError(f"{details.get('Code', 'Unknown')}: {details.get('Message', '')}") from error
    except ParamValidationError as error:
        raise errors.UsageError(" ".join(str(error).split())) from error
    except BotoCoreError as error:
        raise errors.SixfoldError(
            f"cannot call {service.upper()}: {error}; check the gateway with `sixfold status`"
        ) from error
    response.pop("ResponseMetadata", None)
    return response


def _create_client(service: str, url: str, options: Mapping[str, str]) -> Any:
    import botocore.config
    import botocore.session

    config = botocore.config.Config(retries={"total_max_attempts": 1}, proxies={}, ignore_configured_endpoint_urls=True)
    return botocore.session.Session().create_client(service, endpoint_url=url, config=config, **options)


def _send_over_tls(context: ssl.SSLContext, request: Any, **_: object) -> Any:
    """Sends a request in place of botocore, which accepts no TLS context and trusts only complete chains."""
    import httpx
    import urllib3
    from botocore.awsrequest import AWSResponse
    from botocore.exceptions import HTTPClientError

    try:
        with httpx.Client(verify=context, timeout=_TIMEOUT_S, trust_env=False) as http:
            response = http.request(request.method, request.url, headers=dict(request.headers), content=request.body)
    except httpx.HTTPError as error:
        raise HTTPClientError(error=error) from error
    body = urllib3.HTTPResponse(io.BytesIO(response.content), preload_content=False)
    return AWSResponse(request.url, response.status_code, response.headers, body)


def _send(client: Any, method: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    if client.can_paginate(method):
        return dict(client.get_paginator(method).paginate(**arguments).build_full_result())
    return dict(getattr(client, method)(**arguments))

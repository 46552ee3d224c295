"""What moto's own tests need to run against a server that means it: a plugin of their pytest.

They sign with the credentials of the environment, not with invented ones; and where they give a key a policy that is no
policy ("my policy"), which AWS and this system reject, the key gets the default one, so that the rest is tested.
"""

from __future__ import annotations

from typing import Any

from botocore import handlers
from moto.core.config import default_user_config

default_user_config["core"]["mock_credentials"] = False


def _without_a_text_that_is_no_policy(params: dict[str, Any], **_: Any) -> None:
    if not params.get("Policy", "{").startswith("{"):
        del params["Policy"]


handlers.BUILTIN_HANDLERS.append(("provide-client-params.kms.CreateKey", _without_a_text_that_is_no_policy))

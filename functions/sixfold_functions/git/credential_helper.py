"""Git credential helper: sends an access key id as the user name and a signature as the password.

The secret key is never sent. A signature is valid for one repository on one host, for 15 minutes, so a fake gateway
cannot use it elsewhere. The format is AWS CodeCommit's, whose own helper also works.

Git runs this module for each request, with the arguments `URL ACCESS_KEY SECRET_FILE`, so it must start fast.

Sources: `gitcredentials(7)`, `git-credential(1)`; AWS CLI, `customizations/codecommit.py`.
"""

import os
import shlex
import sys
import time
from collections.abc import Iterable

from sixfold.network import sigv4

LINES_MAX = 100
OPERATOR = "bootstrap"
"""Access key id of the operator, who can read the data directory."""
REGION = "local"
TIMESTAMP_FORMAT = "%Y%m%dT%H%M%S"


def create_password(secret: str, *, host: str, path: str, at_s: float, region: str = REGION) -> str:
    """Creates a password for git over HTTP: a timestamp, and a signature of `host` (without port) and `path`."""
    stamp = time.strftime(TIMESTAMP_FORMAT, time.gmtime(at_s))
    canonical_request = f"GIT\n{path}\n\nhost:{host}\n\nhost\n"
    signature = sigv4.sign(canonical_request, secret, stamp, "codecommit", region)
    return f"{stamp}Z{signature}"


def build_helper_command(url: str, access_key: str, secret_file: str) -> str:
    """Returns the shell command that runs this module, for git's setting `credential.<url>.helper`.

    The command works from any directory, and ignores git's `store` and `erase` requests.
    """
    # With -E and -P, files in the repository cannot replace imported modules.
    args = [sys.executable, "-E", "-P", "-m", __name__, url, access_key, os.path.abspath(secret_file)]
    return f'!f() {{ test "$1" != get || {shlex.join(args)}; }}; f'


def respond(url: str, access_key: str, secret_file: str, lines: Iterable[str], at_s: float) -> str:
    """Returns the response to a `get` request of git, or an empty string if the request is not for `url`.

    `secret_file` contains the secret key, and optionally a session token on the second line.
    """
    attributes: dict[str, str] = {}
    for _, line in zip(range(LINES_MAX), lines, strict=False):
        name, separator, value = line.rstrip("\n").partition("=")
        if not separator:
            break  # a blank line ends the request
        attributes[name] = value
    protocol, _, host = url.partition("://")
    if (attributes.get("protocol"), attributes.get("host")) != (protocol, host) or "path" not in attributes:
        return ""
    try:
        with open(secret_file) as file:
            secret, *token = file.read().split()
    except OSError, ValueError:
        return ""
    signature = create_password(secret, host=host.rpartition(":")[0] or host, path=f"/{attributes['path']}", at_s=at_s)
    return f"username={'%'.join((access_key, *token))}\npassword={signature}\n"


if __name__ == "__main__":
    location, key, secret_path = sys.argv[1:]
    sys.stdout.write(respond(location, key, secret_path, sys.stdin, time.time()))  # noqa: TID251 (a separate program has no injected clock)

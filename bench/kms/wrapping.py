"""The core wrap, alone in a process: `python -m bench.kms.wrapping`: derive a key, seal 32 bytes under it, with a context."""

from __future__ import annotations

import os
import time

from bench.runtime.tally import print_report
from sixfold_functions.kms.crypto import ciphertext

CONTEXT = {"tenant": "acme", "topic": "payments"}
BLOCK = 2_000


def main(seconds: float = 3.0) -> None:
    """Say how many a second, after half a second that does not count."""
    key = ciphertext.Key(os.urandom(32))
    version = os.urandom(16)
    plaintext = os.urandom(32)

    def wrap(until: float) -> int:
        count = 0
        while time.perf_counter() < until:
            for _ in range(BLOCK):
                sealed = key.seal(version, plaintext, CONTEXT, os.urandom)
            count += BLOCK
        if key.unseal(sealed, CONTEXT) != plaintext:
            raise ValueError("expected the blob to open to what was sealed, found something else")
        return count

    wrap(time.perf_counter() + 0.5)
    start_s = time.perf_counter()
    count = wrap(start_s + seconds)
    print_report(per_s=count / (time.perf_counter() - start_s))


if __name__ == "__main__":
    main()

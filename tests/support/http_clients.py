"""Removes two costs from the HTTP clients of tests."""

from __future__ import annotations

import importlib.util
import ssl
import sys

NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""For clients of plain HTTP: loading the machine's certificates for each one costs more than its calls."""

# httpcore tries to import sniffio several times in each request. If it is missing, the searches take a third of the
# request's CPU time, because Python does not remember a failed import.
if importlib.util.find_spec("sniffio") is None:
    sys.modules["sniffio"] = None  # type: ignore[assignment]

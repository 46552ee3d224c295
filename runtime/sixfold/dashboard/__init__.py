"""The dashboard: one page in the browser, which the gateway serves at `/dashboard/`.

A capability adds a `Panel` (`panel.py`) that returns blocks (`blocks.py`). It needs no JavaScript. `panels.py` has the
framework's own panels, `records.py` reads their records from the bus, and `server.py` answers the browser's requests.
`tokens.py` has the sign-in links and sessions.
"""

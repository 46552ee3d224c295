"""Released functions: versions, releases with a canary, and the host that runs and scales their workers.

`requests/` accepts a release, `release/` carries it out, and `changes.py` publishes versions and moves aliases.
`desired.py` lists the workers that should run, and `host/` runs them. `launch.py` prepares their command line,
environment and directories. `stored_types.py` describes event types as data, and `manifests.py` reads what live
versions declare.
"""

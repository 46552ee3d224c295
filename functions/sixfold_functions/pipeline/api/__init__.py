"""Serves AWS CodePipeline's API, the artifact store that job workers use, and the HTTP route for webhooks.

`executions.py` changes executions, and `state.py` reads them. `declaration.py` validates a pipeline. `invocation.py`
calls Lambda actions. `webhooks.py` has CodePipeline's own webhooks; those of connected repositories are in
`../connections/`.
"""

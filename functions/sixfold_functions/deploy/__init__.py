"""Deploys revisions to groups of instances, like AWS CodeDeploy.

`start/` accepts a request, `plan.py` computes its batches and waits, and `step/` follows that plan. `model.py` is the
state of deployments, and `entries.py` defines what the catalog stores. `routes.py` serves the agents. `balancers/`
decides which servers get traffic, and `traffic/` applies that and runs HAProxy.
"""

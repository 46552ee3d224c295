"""The advice of `sixfold doctor` for functions in pods."""

from __future__ import annotations

from sixfold_functions.serverless.checks import find_problems
from sixfold_functions.serverless.desired import Workload
from sixfold_functions.serverless.model import Controller, FunctionStatus


def test_the_advice_names_the_logs_of_pods() -> None:
    workloads = {name: Workload(name, "shop", 1, ()) for name in ("count", "mail")}
    status = FunctionStatus(
        function="count", application="shop", applied_revision=1, wanted_revision=1, problem="a bug"
    )
    crashed, unattended = find_problems(workloads, {"count": status}, Controller(id="1", namespace="prod"))
    assert "`kubectl logs --namespace prod --selector sixfold/function=count --prefix`" in crashed.fix
    assert "`kubectl logs --namespace prod deployment/sixfold-controller`" in unattended.fix

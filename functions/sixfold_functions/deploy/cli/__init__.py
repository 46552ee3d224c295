"""`sixfold deploy …`: the commands for deployments, groups, instances, load balancers and alarms."""

"""CodeDeploy's API, CloudWatch's calls for alarms, and the metrics of deployments. The gateway serves them."""

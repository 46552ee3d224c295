"""The machines that deployments go to: their fleets, their registration, and the signatures that they trust."""

"""The code of the function `deploy.task`, which does the slow work of a deployment and reads its alarms."""

"""The code of the function `deploy.start`, which validates a request and passes it to its deployment group."""

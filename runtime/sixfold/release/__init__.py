"""The code that runs in the sandbox of a released version. The capability `serverless` starts it."""

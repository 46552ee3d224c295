"""AWS Lambda's API for the functions that a system has imported: Invoke, and event source mappings.

The capability `serverless` extends this API, and repository triggers and pipelines name its functions. So the other
capabilities may import this package, and it imports none of them. The framework runs the handlers (`sixfold.aws_lambda`).
"""

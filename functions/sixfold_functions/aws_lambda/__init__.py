"""AWS Lambda's API for the functions that a system has imported: Invoke, and event source mappings.

The capability `serverless` extends this API, and repository triggers and pipelines name its functions. So the other
capabilities may import this package, and it imports none of them. The framework runs the handlers (`sixfold.aws_lambda`).

`event_source_mappings.py` has the API calls, the limits and the workers of all mappings. `api.py` has Invoke and the
calls that read functions. `members.py` lists the supported request fields, and `reference.py` parses function names.
"""

"""What the AWS-compatible services share. See docs/internals/aws-apis.md.

`endpoint.py` serves the JSON, query and CBOR protocols, and `rest.py` the APIs with REST paths. `frame.py`
authenticates, locks, runs and audits a call. `parser.py` converts its parameters, and `validation.py` checks their
limits.
"""

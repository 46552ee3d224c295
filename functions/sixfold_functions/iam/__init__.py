"""AWS IAM and STS: users, roles, policies, OIDC providers, and short-lived credentials.

`directory.py` holds the current users, roles and policies. `api_call.py` identifies, checks and records the calls of
AWS APIs. `admin.py` registers issuers, and assigns profiles to instances. `policy_check.py` finds statements that can
never apply. `shared/policy` parses and evaluates a document; `authorization.py` combines all policies of a caller.
"""

"""The code of the function `kms.serve`, which verifies a request, performs it and replies.

`serving.py` has the function's steps, with the replay check. `engine.py` holds the process's keys and authenticates
sessions, also for the gateway. `signed_requests.py` signs requests and replies, and performs a verified request.
"""

"""Git repositories over HTTP and SSH, with code review and CodeCommit's API.

`access.py` authenticates and authorizes git requests. `refs.py` changes a ref without a push. `transport/service.py`
checks and serves a push, and `pushes/` follows it. `model/` has the data of code review, and `review/` its logic.
"""

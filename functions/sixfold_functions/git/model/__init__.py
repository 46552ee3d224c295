"""The data of code review: pull requests, comments, approval rules and commit statuses."""

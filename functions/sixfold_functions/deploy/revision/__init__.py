"""Revisions: their AppSpec, their archives, and the places that they come from.

`layout.py` applies the AppSpec's permissions to paths, and finds conflicts. `assumptions.py` finds what a script
expects of AWS's agent. `sources.py` fetches from S3 and GitHub, and `uploads.py` tracks what was uploaded to Sixfold.
"""

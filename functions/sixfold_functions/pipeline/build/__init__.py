"""Builds: runs the commands of the providers `Commands` and `CodeBuild`, isolated from the system.

`runner.py` reports a build's progress, and stops a build that its pipeline has given up. `builder.py` runs the phases
within their limits, and `shell.py` runs each command. `reports.py` reads JUnit reports.
"""

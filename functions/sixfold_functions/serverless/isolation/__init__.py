"""What the processes of a version can reach: a sandbox, a memory limit, a role and their variables."""

"""The pages of a repository's files in the dashboard."""

"""Writes files for the user: a new project, event classes, AsyncAPI, ACLs and Kubernetes objects."""

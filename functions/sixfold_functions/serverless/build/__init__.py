"""Turns a project into a version: packs it, and locks and installs its dependencies."""

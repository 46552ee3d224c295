"""Turns a project into a version: packs it, locks and installs its dependencies, and checks it before a release."""

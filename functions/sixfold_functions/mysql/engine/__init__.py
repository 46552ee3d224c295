"""Runs MariaDB, and corrects what it would get wrong on a replicated log."""

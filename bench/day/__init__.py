"""A day of an order service, compressed: requests, releases, key rotations, backups and kills."""

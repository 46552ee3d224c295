"""A database in three zones, while each zone is cut off and the home zone is replaced. See bench/README.md."""

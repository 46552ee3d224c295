"""Calls the functions of the catalog, for Invoke and for event source mappings."""

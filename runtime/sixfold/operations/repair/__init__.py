"""Computes the state that a function would have if corrected code had run since an export."""

"""Runs functions on real records without side effects: invoke, record, replay."""

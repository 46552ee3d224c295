"""The outbox and the inbox: transfers between two databases through crashes, and their speed beside DBOS."""

"""An order service: a FastAPI front, four functions, a workflow, and a SQL database with an outbox and an inbox."""

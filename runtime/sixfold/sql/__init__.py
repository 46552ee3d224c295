"""An outbox and an inbox in the user's own database. Import them from `sixfold.sql.sqlalchemy` or `sixfold.sql.django`.

The other modules know neither library. They write SQL that PostgreSQL, MySQL and SQLite understand.

Source: Richardson, Microservices Patterns, "Transactional outbox" and "Idempotent consumer".
"""

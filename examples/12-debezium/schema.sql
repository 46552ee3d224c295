CREATE TABLE customers (
    region text,
    id int,
    name text NOT NULL,
    notes text,
    PRIMARY KEY (region, id)
);

CREATE TABLE orders (
    region text,
    id int,
    customer_id int NOT NULL,
    amount numeric(10, 2) NOT NULL,
    placed_at timestamptz NOT NULL,
    due date,
    PRIMARY KEY (region, id)
);

CREATE TABLE totals (
    region text,
    id int,
    name text NOT NULL,
    amount numeric(14, 2) NOT NULL,
    last_order timestamptz NOT NULL,
    due date,
    PRIMARY KEY (region, id)
);

-- The sink will fill `totals` with the rows of this view.
CREATE VIEW expected_totals AS
SELECT c.region, c.id, c.name, sum(o.amount) AS amount, max(o.placed_at) AS last_order, min(o.due) AS due
FROM customers c JOIN orders o ON (o.region, o.customer_id) = (c.region, c.id)
GROUP BY c.region, c.id;

INSERT INTO customers VALUES ('eu', 1, 'Ada'), ('eu', 2, 'Bob');
INSERT INTO orders VALUES ('eu', 1, 1, 19.99, '2026-03-01 12:00Z', '2026-03-31'), ('eu', 2, 1, 5.00, '2026-03-02 09:30Z', NULL);

"""Draws DDL, DML and session variables from a seed, and runs them. Many statements fail, as intended.

Each table starts with the columns `n` and `v`. In a template, `{t}` is a table that exists, `{other}` is any table's
name, `{c}` is a further column of `{t}`, and `{new}` is a new name.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection

from tests.models.mysql import variables
from tests.models.mysql.ledger import CHECKS_OFF, Ledger
from tests.models.mysql.sessions import NAMES, Sessions

TABLES = ("t0", "t1", "t2", "t3")
_WORDS = ("'apple'", "'Apple '", "'about apple'", "'about'", "'größe'", "'ß😀'", "''", "'12.50'", r"'a\nb'", "NULL")
_NUMBERS = ("RAND() * 90", "NEXTVAL(s)", "CONNECTION_ID() % 90", "UUID_SHORT() % 90", "f(3)", "NULL", "10 / 3")
_TEXTS = ("UUID()", "SYSDATE(6)", "NOW(6)", "HEX(RANDOM_BYTES(8))", "@@server_id", "USER()", "MONTHNAME(NOW())")
_WIDE = ", ".join(f"w{number} VARCHAR(60)" for number in range(40))
_COLUMNS = (
    *("INT", "INT NOT NULL", "BIGINT UNSIGNED DEFAULT 7", "DECIMAL(12, 6) DEFAULT 1.5", "FLOAT DEFAULT 0.1", "BIT(9)"),
    *("CHAR(9) DEFAULT 'ä '", "TEXT COMPRESSED DEFAULT (REPEAT(v, 40))", "JSON DEFAULT (JSON_ARRAY(n, v))", "BLOB"),
    *("ENUM('x', 'y') NOT NULL", "SET('x', 'y') DEFAULT 'y'", "INET6 DEFAULT '::1'", "INT INVISIBLE DEFAULT (n + 1)"),
    *("TIMESTAMP", "TIMESTAMP NULL DEFAULT '2020-02-02 02:02:02'", "DATE NOT NULL", "VARCHAR(9) CHARACTER SET utf8"),
    *("DATETIME(6) DEFAULT NOW(6) ON UPDATE NOW(6)", "POINT DEFAULT (POINT(1, 2))", "INT CHECK (n < 95)"),
    *("INT AS (n * 2) VIRTUAL", "VARCHAR(60) AS (UPPER(v)) STORED", "DECIMAL(20, 9) AS (n / 7) STORED"),
)
_COMPUTED_COLUMNS = (
    *(
        "INT AUTO_INCREMENT PRIMARY KEY",
        "SERIAL",
        "INT NOT NULL DEFAULT NEXTVAL(s) PRIMARY KEY",
        "INT DEFAULT NEXTVAL(s)",
    ),
    *("UUID DEFAULT UUID() PRIMARY KEY", "CHAR(36) INVISIBLE DEFAULT UUID()", "DOUBLE DEFAULT RAND()"),
    *("DATETIME(6) DEFAULT SYSDATE(6)", "VARCHAR(99) DEFAULT USER()", "BIGINT DEFAULT (@@server_id)"),
    *("BIGINT UNSIGNED DEFAULT UUID_SHORT()", "BIGINT DEFAULT CONNECTION_ID()"),
)
"""Each server would compute other values for them."""
_KEYS = ("", "", "", ", KEY (n)", ", UNIQUE (n)", ", FULLTEXT (v)", *[", id INT AUTO_INCREMENT PRIMARY KEY"] * 3)
_PARTITIONS = (
    "PARTITION BY HASH (n) PARTITIONS 3",
    "PARTITION BY KEY (v) PARTITIONS 2",
    "PARTITION BY RANGE (n) (PARTITION p0 VALUES LESS THAN (30), PARTITION p1 VALUES LESS THAN MAXVALUE)",
)
_OPTIONS = (
    *[""] * 6,
    *("ROW_FORMAT=COMPACT", "ROW_FORMAT=COMPRESSED", "CHARSET latin1", "COLLATE utf8mb4_bin", "AUTO_INCREMENT=500"),
    *["WITH SYSTEM VERSIONING"] * 2,
    "WITH SYSTEM VERSIONING PARTITION BY SYSTEM_TIME LIMIT 3 AUTO",
    *_PARTITIONS,
)
_CREATE = "CREATE OR REPLACE TABLE {other} (n INT, v VARCHAR(60), {new} {column}{key}) {options}"
_FILL = "INSERT INTO {other} (n, v) VALUES ({number}, {text}), ({digits}, {word}), ({digits} + 1, 'about apple')"
_ALTERATIONS = (
    *["ADD {new} {column}", "ADD {new} {column} FIRST", "ADD {new} {computed}", "DROP {c}"] * 3,
    *("MODIFY {c} {column}", "MODIFY {c} {computed}", "RENAME COLUMN {c} TO {new}", "ALTER {c} SET DEFAULT 1"),
    *("MODIFY n BIGINT", "MODIFY n INT NOT NULL", "MODIFY n DECIMAL(9, 2)", "MODIFY n INT AUTO_INCREMENT UNIQUE"),
    *("MODIFY v VARCHAR(200)", "MODIFY v CHAR(4)", "MODIFY v TEXT", "MODIFY v VARCHAR(60) COLLATE utf8mb4_bin"),
    *("ADD KEY (n DESC)", "ADD KEY (v(5), n)", "ADD UNIQUE (v)", "ADD UNIQUE (n)", "ADD FULLTEXT (v)", "DROP KEY n"),
    *("ADD PRIMARY KEY (n)", "DROP PRIMARY KEY", "ADD CHECK (n < 80)", "ADD {new} INT, DROP {c}, ADD KEY (n)"),
    *("FORCE", "ENGINE=InnoDB", "ORDER BY v", "ROW_FORMAT=REDUNDANT", "PAGE_COMPRESSED=1", "AUTO_INCREMENT=900"),
    *("CONVERT TO CHARACTER SET latin1", "CONVERT TO CHARACTER SET utf8mb4", "COMMENT 'größe'", "ENGINE=MyISAM"),
    *("ADD SYSTEM VERSIONING", "ADD SYSTEM VERSIONING", "DROP SYSTEM VERSIONING"),
)
_ALGORITHMS = ("", "", "", "", "ALGORITHM=COPY, ", "ALGORITHM=COPY, ", "ALGORITHM=INPLACE, ", "LOCK=SHARED, ")
_PARTITION_CHANGES = (
    *("ADD PARTITION PARTITIONS 1", "COALESCE PARTITION 1", "REMOVE PARTITIONING", "DROP PARTITION p0"),
    *("TRUNCATE PARTITION p1", "REBUILD PARTITION p0", "CONVERT PARTITION p0 TO TABLE {new}"),
    "REORGANIZE PARTITION p0 INTO (PARTITION p2 VALUES LESS THAN (9), PARTITION p0 VALUES LESS THAN (30))",
)
_DDL = (
    *[f"{_CREATE}; {_FILL}"] * 3,
    "CREATE OR REPLACE TABLE {other} SELECT n, v, {text} AS {new} FROM {t}",
    "CREATE OR REPLACE TABLE {other} ({new} {column}, id SERIAL) SELECT n, v, UUID() AS u FROM {t}",
    "CREATE OR REPLACE TABLE {other} (UNIQUE (n)) SELECT 1 AS n, 'x' AS v FROM seq_1_to_2",
    "CREATE TABLE IF NOT EXISTS {other} IGNORE SELECT n, v FROM {t}",
    f"CREATE OR REPLACE TABLE {{other}} LIKE {{t}}; {_FILL}",
    "RENAME TABLE {t} TO {new}, {other} TO {t}, {new} TO {other}",
    *("ALTER TABLE {t} RENAME {other}", "DROP TABLE {other}, missing", "TRUNCATE {t}", "OPTIMIZE TABLE {t}"),
    *("ANALYZE TABLE {t} PERSISTENT FOR ALL", "REPAIR TABLE {t}", "CREATE INDEX {new} ON {t} (n, v(3))"),
    *["ALTER TABLE {t} {partitions}; ALTER TABLE {t} {partition_change}"] * 3,
    "CREATE TABLE {new} LIKE {t}; ALTER TABLE {t} {partitions}; ALTER TABLE {t} EXCHANGE PARTITION p0 WITH TABLE {new}",
    "CREATE INDEX {new} ON {other} (n); ALTER TABLE {t} ADD FOREIGN KEY (n) REFERENCES {other} (n) {cascade}",
    (
        "CREATE TABLE {new} (n INT, a DATE, b DATE, PERIOD FOR p (a, b)); "
        "INSERT INTO {new} VALUES ({number}, '2020-01-01', '2021-01-01'); "
        "DELETE FROM {new} FOR PORTION OF p FROM '2020-03-01' TO '2020-04-01'"
    ),
    "ALTER TABLE {t} ADD SYSTEM VERSIONING; UPDATE {t} SET v = {text}; DELETE HISTORY FROM {t} BEFORE SYSTEM_TIME NOW(6)",
    *("CREATE OR REPLACE SEQUENCE s START {digits} MINVALUE 0 CACHE 3", "ALTER SEQUENCE s RESTART 5 NOCACHE"),
    *("ALTER SEQUENCE s INCREMENT 0", "ALTER SEQUENCE s MAXVALUE 90 CYCLE", "ALTER DATABASE CHARACTER SET latin1"),
    "CREATE OR REPLACE VIEW w AS SELECT n, v FROM {t} WHERE n < 70 WITH CHECK OPTION; UPDATE w SET v = {text}",
    "CREATE OR REPLACE VIEW totals AS SELECT COUNT(*), SUM(a.n / 3) FROM {t} a LEFT JOIN {other} b USING (n)",
    "CREATE TRIGGER {new} BEFORE INSERT ON {t} FOR EACH ROW SET NEW.v = {text}",
    "CREATE TRIGGER {new} AFTER UPDATE ON {t} FOR EACH ROW INSERT INTO {other} (n, v) VALUES (OLD.n, {text})",
    "CREATE OR REPLACE FUNCTION f(x INT) RETURNS INT BEGIN INSERT INTO {t} (n) VALUES (x);RETURN RAND() * 90;END",
    "CREATE OR REPLACE PROCEDURE p(x INT) BEGIN UPDATE {t} SET v = {text} LIMIT x;DELETE FROM {other} LIMIT 1;END",
    "CREATE PROCEDURE {new}(x INT) ALTER TABLE {t} ADD {new} {computed}; CALL {new}(1)",
    "CREATE EVENT {new} ON SCHEDULE AT '2037-01-01' DO DELETE FROM {t}",
    "EXECUTE IMMEDIATE 'ALTER TABLE {t} ADD {new} INT DEFAULT ?' USING {digits}",
    "SET @x = {digits}; ALTER TABLE {t} ADD {new} INT DEFAULT (@x)",
    "LOCK TABLES {t} WRITE; ALTER TABLE {t} {alteration}; UPDATE {t} SET v = {text}; UNLOCK TABLES",
    (
        "CREATE OR REPLACE TEMPORARY TABLE scratch SELECT n, {text} AS v FROM {t}; ALTER TABLE scratch {alteration}; "
        "INSERT INTO {t} (n, v) SELECT n, v FROM scratch; CREATE OR REPLACE TABLE {other} LIKE scratch"
    ),
    # The temporary table hides the other one.
    "CREATE TEMPORARY TABLE {t} (n INT, v TEXT); ALTER TABLE {t} {alteration}; TRUNCATE {t}; DROP TABLE {t}",
    "CREATE TEMPORARY TABLE {new} (n INT); RENAME TABLE {new} TO {new}x, {t} TO {new}, {new} TO {t}",
)
"""Statements of one entry are separated by a semicolon and a space."""
_DEPENDENT_DDL = {
    "innodb_strict_mode = 0": f"CREATE TABLE {{new}} (n INT PRIMARY KEY, {_WIDE}); INSERT INTO {{new}} (n) VALUES (1)",
    "innodb_strict_mode = OFF": "ALTER TABLE {t} ROW_FORMAT=FIXED KEY_BLOCK_SIZE=3",
    "innodb_ft_enable_stopword = 0": "ALTER TABLE {t} ADD FULLTEXT (v); INSERT INTO {t} (n, v) VALUES (0, 'about')",
    "innodb_compression_default = 1": _CREATE,
    "div_precision_increment = 0": "ALTER TABLE {t} ADD {new} VARCHAR(40) DEFAULT (n / 7)",
    "default_week_format = 3": "ALTER TABLE {t} ADD {new} INT DEFAULT (WEEK('2021-01-01' + INTERVAL n DAY))",
    "default_regex_flags = 'UNGREEDY'": "ALTER TABLE {t} ADD {new} TEXT DEFAULT (REGEXP_SUBSTR(v, '.+'))",
    "lc_time_names = 'de_DE'": "ALTER TABLE {t} ADD {new} TEXT DEFAULT (DAYNAME('2021-01-01' + INTERVAL n DAY))",
    "time_zone = '+05:30'": "ALTER TABLE {t} ADD {new} DATETIME DEFAULT NOW(); ALTER TABLE {t} MODIFY {new} TIMESTAMP",
    "old_mode = ''": "ALTER TABLE {t} CONVERT TO CHARACTER SET utf8; INSERT INTO {t} (n, v) VALUES (0, '😀')",
    "sql_mode = ''": "ALTER TABLE {t} MODIFY v VARCHAR(3) NOT NULL, MODIFY n TINYINT NOT NULL",
    "auto_increment_increment = 7": "ALTER TABLE {t} ADD {new} SERIAL",
    "insert_id = 4000": "ALTER TABLE {t} ADD {new} SERIAL",
    "explicit_defaults_for_timestamp = 0": "ALTER TABLE {t} ADD {new} TIMESTAMP",
    "check_constraint_checks = 0": "ALTER TABLE {t} ADD CHECK (n < 30)",
    "foreign_key_checks = 0": "ALTER TABLE {t} ADD FOREIGN KEY (n) REFERENCES {other} (n) {cascade}",
    "unique_checks = 0, foreign_key_checks = 0": f"TRUNCATE {{other}}; {_FILL}",
    "system_versioning_alter_history = KEEP": "ALTER TABLE {t} ADD SYSTEM VERSIONING; ALTER TABLE {t} {alteration}",
    "system_versioning_insert_history = 1": "ALTER TABLE {t} ADD SYSTEM VERSIONING; "
    "INSERT INTO {t} (n, row_start, row_end) VALUES (1, '2020-01-01', '2021-01-01')",
    "binlog_alter_two_phase = 1": "ALTER TABLE {t} {alteration}; ALTER TABLE {t} ADD UNIQUE (v(1))",
    "block_encryption_mode = 'aes-256-ecb'": "ALTER TABLE {t} ADD {new} BLOB DEFAULT (AES_ENCRYPT(v, 'key'))",
    "character_set_collations = 'utf8mb4=utf8mb4_bin'": "ALTER TABLE {t} MODIFY v VARCHAR(60) CHARSET utf8mb4",
    "mhnsw_default_distance = cosine": "CREATE TABLE {new} (n INT PRIMARY KEY, e VECTOR(2) NOT NULL, VECTOR KEY (e))",
    "sql_if_exists = 1": "ALTER TABLE missing FORCE; RENAME TABLE missing TO {new}",
    "@stopwords = CONCAT(DATABASE(), '/stopwords')": "CREATE TABLE stopwords (value VARCHAR(9)) CHARSET latin1 "
    "SELECT 'apple' AS value; SET innodb_ft_user_stopword_table = @stopwords; ALTER TABLE {t} ADD FULLTEXT (v)",
}
"""DDL by the setting that changes its result. Independent draws would seldom pair them."""
_DML = (
    *["INSERT INTO {t} (n, v) VALUES ({number}, {text})", "INSERT INTO {t} (n, v) VALUES ({digits}, {word})"] * 4,
    *["UPDATE {t} SET v = {text} WHERE n % 3 = {digits} % 3", "UPDATE {t} SET n = n + 1 ORDER BY RAND() LIMIT 2"] * 2,
    "INSERT IGNORE INTO {t} (n, v) SELECT seq * 7, {text} FROM seq_1_to_9",
    "INSERT INTO {t} (n, v) SELECT n + 1, v FROM {other} LIMIT 5",
    "INSERT INTO {t} (n, v) VALUES ({digits}, {word}) ON DUPLICATE KEY UPDATE v = {text}",
    "INSERT INTO {t} (n, v) VALUES (1, 'first'), ('no number', REPEAT('long', 99))",
    "INSERT INTO {t} (n, v) SELECT COUNT(*), LEFT(GROUP_CONCAT(v), 50) FROM {other}",
    "REPLACE INTO {t} (n, v) VALUES ({digits}, {text})",
    *("UPDATE {t} SET {c} = DEFAULT", "UPDATE IGNORE {t} SET n = {number}, v = n"),
    "UPDATE {t} a JOIN {other} b USING (n) SET a.v = {text}, b.v = {word}",
    *("DELETE FROM {t} LIMIT 1", "DELETE FROM {t} WHERE n > {digits} RETURNING n"),
    "DELETE a FROM {t} a JOIN {other} b ON a.n = b.n + 1",
    *("CALL p(2)", "SELECT f({digits})", "SELECT NEXTVAL(s)", "SELECT SETVAL(s, {digits})"),
    "SAVEPOINT a; INSERT INTO {t} (n, v) VALUES ({number}, {text}); ROLLBACK TO a",
    *("SAVEPOINT b", "ROLLBACK TO b"),
)
_FAILING_DML = (
    "INSERT INTO {t} (n, v) VALUES ({digits}, {word}), ({digits}, {word})",
    "INSERT IGNORE INTO {t} (n, v) VALUES ({digits}, {word}), ({digits}, {word}), (99, REPEAT('long', 99))",
    "INSERT INTO {t} (n, v) SELECT seq, IF(seq < 4, {word}, (SELECT seq FROM seq_1_to_2)) FROM seq_1_to_5",
    "UPDATE {t} SET n = IF(n < {digits}, n + 1, (SELECT seq FROM seq_1_to_2)) ORDER BY n",
    "DELETE FROM {t} WHERE IF(n < {digits}, 1, (SELECT seq FROM seq_1_to_2)) ORDER BY n",
    *("DELETE IGNORE FROM {t} WHERE n < {digits}", "DELETE FROM {t}"),
    "REPLACE INTO {t} (n, v) SELECT seq % 3, {text} FROM seq_1_to_5",
)
"""Most of them can fail, or skip a row, after they have changed other rows."""
_SIDE_EFFECTS = (
    *[template for template in _DDL if template.startswith(("CREATE TRIGGER", "CREATE OR REPLACE FUNCTION"))],
    *[template for template in _DDL if template.startswith("CREATE OR REPLACE PROCEDURE") or "{cascade}" in template],
    "CREATE INDEX {new} ON {other} (n); ALTER TABLE {t} ADD FOREIGN KEY (n) REFERENCES {other} (n) ON DELETE CASCADE",
    "CREATE TRIGGER {new} AFTER INSERT ON {t} FOR EACH ROW INSERT IGNORE INTO {other} (n, v) VALUES (NEW.n, {text})",
    "CREATE TRIGGER {new} AFTER DELETE ON {t} FOR EACH ROW DO IF(OLD.n < {digits}, 0, (SELECT seq FROM seq_1_to_2))",
    *(
        "ALTER TABLE {t} ADD SYSTEM VERSIONING",
        "ALTER TABLE {t} ADD UNIQUE (n)",
        "ALTER TABLE {t} ADD {new} {computed}",
    ),
)
"""DDL after which a statement changes more than it names, or fails more often."""
_CASCADES_INTO_VERSIONED = (
    "SELECT table_name, constraint_name FROM information_schema.referential_constraints "
    "WHERE constraint_schema = DATABASE() AND delete_rule != 'RESTRICT' AND table_name IN (SELECT table_name "
    "FROM information_schema.tables WHERE table_schema = DATABASE() AND table_type = 'SYSTEM VERSIONED')"
)
"""As the docs say, each server gives the history rows of such cascades its own time."""
_LEDGER_SETTINGS = ("unique_checks = 0", "foreign_key_checks = 0", "sql_mode = ''", "auto_increment_increment = 3")


class Generator:
    """Runs the statements of `seed` in `sessions`. It sets only the variables in `settable`."""

    def __init__(self, seed: int, sessions: Sessions, settable: Collection[str]) -> None:
        self._seed = seed
        self._sessions = sessions
        self._settable = settable
        self._rng = random.Random(seed)
        self._steps = 0
        self._xids: dict[str, str] = {}
        """The XA transaction of each session that has one."""
        self._prepared: list[str] = []
        """The sessions whose XA transaction is prepared."""
        self._read_only_xids: set[str] = set()
        """Transactions that may change no row. As the docs say, those end with their server even if they are prepared."""

    def create_objects(self) -> None:
        """Creates the first tables, and the sequence and routines that statements use."""
        self._run("A", "CREATE SEQUENCE s; CREATE FUNCTION f(x INT) RETURNS INT RETURN x * RAND()")
        self._sessions.run("A", "CREATE TABLE branches (id SERIAL)")
        self._run("A", "CREATE PROCEDURE p(x INT) DO f(x); SET system_versioning_alter_history = KEEP")
        for table in TABLES[:3]:
            self._run("A", f"{_CREATE}; {_FILL}".replace("{other}", table))

    def step(self) -> None:
        """Runs one statement, or a few that belong together."""
        self._steps += 1
        # Random values can make a statement fail in only some runs. That must not change the later draws.
        self._rng = random.Random(f"{self._seed}.{self._steps}")
        weights = self._weigh_actions()
        (action,) = self._rng.choices(list(weights), list(weights.values()))
        action(self._rng.choice(NAMES))

    def _weigh_actions(self) -> dict[Callable[[str], None], int]:
        return {
            self._change_rows: 30,
            self._interleave: 4,
            self._control_transaction: 14,
            self._alter_table: 16,
            self._run_other_ddl: 16,
            self._run_dependent_ddl: 4,
            self._set_variables: 10,
        }

    def end_transactions(self) -> None:
        """Commits or rolls back the transactions of all sessions."""
        for session in self._rng.sample(NAMES, len(NAMES)):
            self._end_transaction(session)

    def prepare_failover(self) -> None:
        """Sometimes leaves a prepared XA transaction behind."""
        if self._rng.random() < 0.3:
            self._end_transaction("A")
            self._start_xa("A")
            self._change_rows("A")
            self._prepare_xa("A")
        for session in [session for session in self._prepared if self._xids[session] in self._read_only_xids]:
            self._end_transaction(session)

    def recover(self) -> None:
        """Connects again after a failover, and ends the XA transactions that were prepared."""
        self._sessions.close()
        self._xids = {session: self._xids[session] for session in self._prepared}
        self.end_transactions()

    def _run(self, session: str, template: str) -> None:
        choose = self._rng.choice
        tables = [name for name, _ in self._inspect("SHOW FULL TABLES") if name in TABLES]
        table = choose(tables or TABLES)
        columns = self._inspect(
            "SELECT column_name FROM information_schema.columns WHERE table_schema = DATABASE() "
            f"AND table_name = '{table}' AND column_name NOT IN ('n', 'v') ORDER BY 1"
        )
        digits = str(self._rng.randrange(90))
        fields = {
            "t": table,
            "other": choose([name for name in TABLES if name != table]),
            "c": choose(columns or [("missing",)])[0],
            "new": f"x{self._steps}",
            "digits": digits,
            "word": choose(_WORDS),
            "number": choose((*_NUMBERS, *[str(self._rng.randrange(90))] * 5)),
            "text": choose(_TEXTS + _WORDS),
            "column": choose(_COLUMNS),
            "computed": choose(_COMPUTED_COLUMNS),
            "key": choose(_KEYS),
            "options": choose(_OPTIONS),
            "partitions": choose(_PARTITIONS),
            "cascade": choose(("", "ON DELETE CASCADE ON UPDATE CASCADE", "ON DELETE SET NULL")),
        }
        fields["alteration"] = choose(_ALGORITHMS) + choose(_ALTERATIONS).format_map(fields)
        fields["partition_change"] = choose(_PARTITION_CHANGES).format_map(fields)
        for statement in template.format_map(fields).split("; "):
            was_at_risk = "ALTER" in statement and self._has_fulltext_and_virtual_column(table)
            is_altered = self._sessions.run(session, statement.strip()) and "ALTER" in statement
            if is_altered and (was_at_risk or self._has_fulltext_and_virtual_column(table)):
                self._sessions.run(session, f"ALTER TABLE {table} FORCE")

    def _inspect(self, statement: str) -> list[tuple[str, ...]]:
        """Runs a query about definitions."""
        return self._sessions.inspect(statement)

    def _has_fulltext_and_virtual_column(self, table: str) -> bool:
        """After an ALTER of such a table, even a single MariaDB may miss a row in searches. The docs say to rebuild it."""
        where = f"WHERE table_schema = DATABASE() AND table_name = '{table}'"
        return bool(
            self._sessions.inspect(
                f"SELECT 1 FROM information_schema.statistics {where} AND index_type = 'FULLTEXT' "
                f"AND EXISTS (SELECT 1 FROM information_schema.columns {where} AND extra LIKE '%VIRTUAL%')"
            )
        )

    def _change_rows(self, session: str) -> None:
        self._run(session, self._rng.choice(_DML))

    def _interleave(self, session: str) -> None:
        """Inserts rows in one order, and commits them in the other. A replica stores them in the order of commits."""
        insert = f"INSERT INTO {self._rng.choice(TABLES[:3])} (n, v) VALUES ({{digits}}, {{word}})"
        self.end_transactions()
        self._run(session, f"BEGIN; {insert}")
        self._run(NAMES[NAMES.index(session) - 1], insert)
        self._end_transaction(session)

    def _control_transaction(self, session: str) -> None:
        if session in self._xids and session not in self._prepared:
            self._prepare_xa(session)
        elif session in self._xids or self._sessions.is_in_transaction(session):
            self._end_transaction(session)
        else:
            if self._rng.random() < 0.3:
                self._start_xa(session)
            else:
                self._sessions.run(session, "BEGIN")
            self._change_rows(session)

    def _start_xa(self, session: str) -> None:
        xid = f"'{self._sessions.schema}-{len(self._sessions.transcript)}'"
        if self._sessions.run(session, f"XA START {xid}"):
            self._xids[session] = xid
            if self._rng.random() < 0.3 or not self._sessions.run(session, "INSERT INTO branches VALUES ()"):
                self._read_only_xids.add(xid)

    def _prepare_xa(self, session: str) -> None:
        if xid := self._xids.get(session):
            self._sessions.run(session, f"XA END {xid}")
            if self._sessions.run(session, f"XA PREPARE {xid}"):
                self._prepared.append(session)
            else:
                self._sessions.run(session, f"XA ROLLBACK {self._xids.pop(session)}")

    def _end_transaction(self, session: str) -> None:
        verb = "COMMIT" if self._rng.random() < 0.8 else "ROLLBACK"
        if session in self._prepared:
            self._prepared.remove(session)
            self._sessions.run(session, f"XA {verb} {self._xids.pop(session)}")
        elif xid := self._xids.pop(session, ""):
            self._sessions.run(session, f"XA END {xid}")
            self._sessions.run(session, f"XA COMMIT {xid} ONE PHASE" if verb == "COMMIT" else f"XA ROLLBACK {xid}")
        elif self._sessions.is_in_transaction(session):
            self._sessions.run(session, f"{verb} AND NO CHAIN")

    def _run_ddl(self, session: str, template: str) -> None:
        if self._rng.random() < 0.8:
            self.end_transactions()
            self._run(session, template)
        else:  # it fails if an open transaction has used the table
            self._run(session, f"SET lock_wait_timeout = 0; {template}; SET lock_wait_timeout = 30")

    def _alter_table(self, session: str) -> None:
        self._run_ddl(session, f"ALTER {self._rng.choice(('', '', '', 'IGNORE '))}TABLE {{t}} {{alteration}}")

    def _run_other_ddl(self, session: str) -> None:
        self._run_ddl(session, self._rng.choice(_DDL))

    def _run_dependent_ddl(self, session: str) -> None:
        setting, template = self._rng.choice(list(_DEPENDENT_DDL.items()))
        self._run_ddl(session, f"SET {setting}; {template}")

    def _set_variables(self, session: str) -> None:
        if session not in self._xids and self._rng.random() < 0.4:
            self._sessions.disconnect(session)
        for table, count in ((variables.SEMANTIC, 2), (variables.TUNING, 6)):
            names = self._rng.sample([name for name in table if name in self._settable], count)
            assignments = [f"{name} = {self._rng.choice(table[name])}" for name in names]
            self._sessions.run(session, f"SET {', '.join(assignments)}")


class DmlGenerator(Generator):
    """Runs DDL only in `create_objects`, so that no comparison of the service repairs what later statements cause."""

    def __init__(self, seed: int, sessions: Sessions, settable: Collection[str], ledger: Ledger) -> None:
        super().__init__(seed, sessions, set(settable) - {"unique_checks"})  # see `load`
        self._ledger = ledger
        self._definitions: dict[str, list[tuple[str, ...]]] | None = None
        """The results of `_inspect`, once they cannot change any more."""

    def create_objects(self) -> None:
        """Creates empty tables, with triggers, foreign keys and routines."""
        self._run("A", "CREATE SEQUENCE s; CREATE FUNCTION f(x INT) RETURNS INT RETURN x * RAND()")
        self._run("A", "CREATE PROCEDURE p(x INT) DO f(x); CREATE TABLE branches (id SERIAL)")
        options = [option for option in _OPTIONS if not option.endswith("AUTO")]  # adding a partition is DDL
        for table in TABLES:
            while not self._sessions.inspect(f"SHOW TABLES LIKE '{table}'"):
                self._steps += 1
                self._run("A", _CREATE.replace("{other}", table).replace("{options}", self._rng.choice(options)))
        for template in self._rng.sample(_SIDE_EFFECTS, 5):
            self._steps += 1
            self._run("A", template)
        for table, foreign_key in self._sessions.inspect(_CASCADES_INTO_VERSIONED):
            self._sessions.run("A", f"ALTER TABLE {table} DROP FOREIGN KEY `{foreign_key}`")
        self._ledger.create_objects(self._rng)
        self._definitions = {}

    def load(self) -> bool:
        """Sometimes fills an empty table with the settings of a dump, with which InnoDB may undo more than it logs.

        Returns whether it did. Raises MySQLError if the service rejects the commit. That costs a failover, so most seeds
        do not load.
        """
        self._rng = random.Random(f"{self._seed}.load")
        draw = self._rng.random()
        if draw < 0.12:
            self._ledger.run_transaction(self._rng, CHECKS_OFF)
        elif draw < 0.18:
            fill = _FILL.replace("{other}", "{t}")
            self._run("A", f"SET {CHECKS_OFF}; BEGIN; {fill}; {self._rng.choice(_FAILING_DML[:3])}; COMMIT")
        return draw < 0.18

    def _inspect(self, statement: str) -> list[tuple[str, ...]]:
        if self._definitions is None:
            return super()._inspect(statement)
        if statement not in self._definitions:
            self._definitions[statement] = super()._inspect(statement)
        return self._definitions[statement]

    def _weigh_actions(self) -> dict[Callable[[str], None], int]:
        return {
            self._change_rows: 30,
            self._run_failing_dml: 14,
            self._interleave: 3,
            self._control_transaction: 14,
            self._set_variables: 6,
            self._write_ledger: 5,
        }

    def _run_failing_dml(self, session: str) -> None:
        self._run(session, self._rng.choice(_FAILING_DML))

    def _control_transaction(self, session: str) -> None:
        super()._control_transaction(session)
        # If a replica must wait for a row of a prepared transaction, it is re-created.
        if session in self._prepared:
            self._end_transaction(session)

    def _write_ledger(self, session: str) -> None:
        self._ledger.run_transaction(self._rng, self._rng.choice(_LEDGER_SETTINGS))

"""MySQL databases beside MariaDB with a semi-synchronous replica: `make bench NAME=mysql`."""

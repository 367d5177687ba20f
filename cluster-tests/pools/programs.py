"""The client programs that install-clients installs, and the kind of database that each uses."""
from pathlib import Path

HERE = Path(__file__).resolve().parent
INSTALLED = HERE.parents[1] / "target/pools"
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{INSTALLED}/java:{INSTALLED}/java/*", "Client"]
GO = [INSTALLED / "go/client"]
PYTHON = [INSTALLED / "venv/bin/python", HERE / "client.py"]
NODE = ["env", f"NODE_PATH={INSTALLED}/node_modules", "node", HERE / "client.cjs"]
PHP = ["php", "-d", "display_errors=stderr", HERE / "client.php"]
CLIENTS = {
    "hikari-pgjdbc": ("postgres", JAVA),
    "hikari-connectorj": ("mysql", JAVA),
    "pgxpool": ("postgres", GO),
    "go-sql-driver": ("mysql", GO),
    "asyncpg": ("postgres", PYTHON),
    "sqlalchemy-psycopg2": ("postgres", PYTHON),
    "sqlalchemy-pymysql": ("mysql", PYTHON),
    "mysql-connector": ("mysql", PYTHON),
    "node-postgres": ("postgres", NODE),
    "mysql2": ("mysql", NODE),
    "pdo-pgsql": ("postgres", PHP),
    "pdo-mysql": ("mysql", PHP),
}

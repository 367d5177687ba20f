"""The Python pools. See `Client` in test-pools for the protocol."""
import asyncio
import sys
import threading

name, port, token, ca = sys.argv[1:]
LOGIN = {"host": "127.0.0.1", "port": int(port), "user": "app", "password": token, "database": "app"}

if name == "asyncpg":
    import asyncpg

    # As in an application, the event loop keeps watching the sockets between calls.
    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(asyncpg.create_pool(**LOGIN, ssl="require", loop=loop))
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def execute(statement):
        asyncio.run_coroutine_threadsafe(pool.execute(statement), loop).result()

elif name == "mysql-connector":
    from mysql.connector.pooling import MySQLConnectionPool

    pool = MySQLConnectionPool(**LOGIN, ssl_ca=ca, use_pure=True)

    def execute(statement):
        with pool.get_connection() as connection:
            connection.cursor().execute(statement)
            connection.commit()

else:
    import sqlalchemy

    urls = {
        "sqlalchemy-psycopg2": f"postgresql+psycopg2://app:{token}@127.0.0.1:{port}/app?sslmode=require",
        "sqlalchemy-pymysql": f"mysql+pymysql://app:{token}@127.0.0.1:{port}/app?ssl_ca={ca}",
    }
    engine = sqlalchemy.create_engine(urls[name], pool_pre_ping=True)

    def execute(statement):
        with engine.begin() as connection:
            connection.execute(sqlalchemy.text(statement))


for line in sys.stdin:
    try:
        execute(line.strip())
        print("ok", flush=True)
    except Exception as error:
        print(repr(error).replace("\n", " "), flush=True)

"""Jobs that must outlive the first half of a drain. Each is a generator, which yields once it has state to lose."""
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from hosts import Deployment, psql, require_success, spawn
from system import Failure, require, run, wait_for

# Longer than a drain takes to close a quiet session, once it has begun to.
QUIET_SECONDS = 6


def exported_snapshot(site):
    site.postgres.query("create table orders as select 'early' as name")
    exporter = psql(f"{site.dsn()} replication=database")
    snapshot = exporter.query("CREATE_REPLICATION_SLOT copy LOGICAL pgoutput EXPORT_SNAPSHOT").split("|")[2]
    site.postgres.query("insert into orders values ('late')")
    yield
    dump = run("pg_dump", f"--snapshot={snapshot}", "--table=orders", site.dsn())
    require("\nearly\n" in dump and "\nlate\n" not in dump, "the dump does not match the snapshot")
    exporter.close()


def parallel_restore(site):
    """One worker loads a row, which waits for `gate`. The others are idle until they can build the indexes."""
    site.postgres.query("""create schema shop;
        create function shop.pass() returns bool return pg_advisory_xact_lock_shared(1) is not null;
        create table shop.items (a int unique check (shop.pass()), b int unique, c int unique);
        create index on shop.items (a, b); create index on shop.items (b, c);
        insert into shop.items values (1, 2, 3)""")
    run("pg_dump", "--format=custom", "--schema=shop", "--file=shop.dump", site.postgres.url)
    gate = psql(site.postgres.url)
    gate.query("drop schema shop cascade; select pg_advisory_lock(1)")
    restore = spawn("pg_restore", "--jobs=3", f"--dbname={site.dsn()}", "shop.dump")
    wait_for("the restore", lambda: site.postgres.query("select 1 from pg_stat_activity where wait_event = 'advisory'"))
    yield
    gate.close()
    require_success(restore)
    indexes = site.postgres.query("select count(*) from pg_indexes where schemaname = 'shop'")
    require(indexes == "5", f"{indexes} of 5 indexes were restored")


def session_lock(site, connect, lock, denied):
    migration = connect(site.entries[0])
    require(migration.query(lock) != denied, "the lock is taken")
    yield
    rival = connect(site.entries[1])
    require(rival.query(lock) == denied, "a second instance got the lock")
    migration.query("create table migrated (id int)")
    rival.close()
    migration.close()


def postgres_migration(site):
    yield from session_lock(site, lambda host: psql(site.dsn(host)), "select pg_try_advisory_lock(2)", "f")


def mysql_migration(site):
    yield from session_lock(site, site.mariadb, "select get_lock('migration', 0)", "0")


def temporary_tables(site):
    loaders = [psql(site.dsn()), site.mariadb(site.entries[0])]
    for loader in loaders:
        loader.query("create temporary table staging as select 7 as id")
    yield
    for loader in loaders:
        require(loader.query("select id from staging") == "7", "the row is missing")
        loader.close()


def listen(site):
    listener = psql(site.dsn())
    listener.query("listen news")
    yield
    site.postgres.query("notify news")
    wait_for("the notification", lambda: "news" in listener.query("select 1"), 5)
    listener.close()


def base_backup(site, name="pg_basebackup", *options):
    kilobytes = int(site.postgres.query("select sum(pg_database_size(oid))::bigint / 1024 from pg_database"))
    backup = spawn("pg_basebackup", f"--dbname={site.dsn()} application_name={name}", f"--pgdata={name}", *options,
                   "--wal-method=stream", "--no-sync", "--checkpoint=fast",
                   f"--max-rate={kilobytes // (QUIET_SECONDS + 2)}k")
    wait_for("the WAL stream", lambda: backup.poll() is not None
             or site.postgres.query(f"select 1 from pg_stat_replication where state = 'streaming' "
                                    f"and application_name = '{name}'"))
    yield
    require_success(backup)


def standby_backup(site):
    """Neither its name nor a temporary slot shows that its stream belongs to a backup."""
    yield from base_backup(site, "standby", "--create-slot", "--slot=standby")


def finish(job):
    try:
        next(job, None)
    except (Failure, OSError) as failure:
        return f"{job.__name__}: {failure}"


def run_jobs(site, jobs, drained, *flags):
    running = [job(site) for job in jobs]
    for job in running:
        next(job)
    drain = site.start_drain(drained, *flags)
    time.sleep(QUIET_SECONDS)

    with ThreadPoolExecutor(len(running)) as pool:
        failures = list(filter(None, pool.map(finish, running)))
    require(not failures, "\n".join(failures))
    require_success(drain)


def all_jobs(drained, is_quick, is_forwarded=False):
    site = Deployment(has_mysql=True, is_forwarded=is_forwarded, drain_seconds=120 if is_quick else 30)
    if drained == "connect-1":
        site.use_connect()
    # A new slot waits for open transactions, so it comes first. The backup cannot be held, so it comes last.
    run_jobs(site, [exported_snapshot, parallel_restore, postgres_migration, mysql_migration, temporary_tables, listen,
                    base_backup], drained)


def close_quiet(_):
    """The drain ends only if it closes the pool's session."""
    site = Deployment()
    pooled = psql(site.dsn())
    pooled.query("select 1")
    run_jobs(site, [exported_snapshot, standby_backup, base_backup], "operator", "--close-quiet", "--timeout=60s")


CASES = {
    "operator": partial(all_jobs, "operator"),
    "agent": partial(all_jobs, "agent-1"),
    "gateway": partial(all_jobs, "gateway-1"),
    "connect": partial(all_jobs, "connect-1"),
    "forwarded-agent": partial(all_jobs, "agent-1", is_forwarded=True),
    "forwarded-gateway": partial(all_jobs, "gateway-1", is_forwarded=True),
    "close-quiet": close_quiet,
}

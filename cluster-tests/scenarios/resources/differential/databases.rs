//! Logs in to PostgreSQL and MySQL directly and through Warren, right after each change to the
//! server.
//!
//! Nothing waits for Warren to notice a change. The first login must already give the server's own
//! result.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use rand::{
    RngExt,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use warren_testkit::{mysql_client, wait::sleep_until};

use super::DifferentialRun;
use crate::databases::{
    mysql::MysqlFixture,
    postgres::{PASSWORD, PostgresFixture, stdout_or_stderr},
};

/// The pause between the cases of a timed run, in milliseconds. Health checks run every second.
const PAUSE_MS: std::ops::Range<u64> = 0..1_500;
const MAX_OPEN_CHANGES: usize = 3;

/// A change to a server. One case begins it, and a later case ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServerChange {
    Sql {
        begin: &'static str,
        end: &'static str,
    },
    /// Stops the server, and starts it again.
    Outage,
    /// Restarts the server as a standby, and promotes it.
    Promotion,
    /// Changes the password in the agent's file and at the server.
    Rotation { is_secret_first: bool },
}

/// The output of a login and its query, or the client's error without the server's address.
type LoginResult = Result<String, String>;

/// A database server with a resource in front of it.
trait DatabaseUnderTest {
    /// What a client prints if the password is wrong, and if it cannot connect.
    const PASSWORD_ERROR: &'static str;
    const CONNECT_ERROR: &'static str;

    fn changes(&self) -> Vec<ServerChange>;
    fn sql(&self, statement: &str);
    fn set_password(&self, password: &str);
    fn set_running(&self, is_running: bool);
    fn set_standby(&self, is_standby: bool);
    fn secret_file(&self) -> PathBuf;
    /// Generates a login. Returns its description, and its results directly and through Warren.
    fn log_in(
        &self,
        run: &mut DifferentialRun,
        password: &str,
        database: &str,
    ) -> (String, [LoginResult; 2]);
}

/// What the test knows about the server and the agent.
#[derive(Default)]
struct ChangeSchedule {
    /// The changes that have not begun in this round.
    remaining: Vec<ServerChange>,
    open: Vec<ServerChange>,
    rotations: u32,
    /// Whether the agent has logged in since the last rotation, and so has a password to fall back
    /// to.
    has_logged_in: bool,
}

impl ChangeSchedule {
    /// Returns the next change, and whether it begins or ends.
    fn next_step(&mut self, rng: &mut StdRng, all: Vec<ServerChange>) -> (ServerChange, bool) {
        if self.remaining.is_empty() && self.open.is_empty() {
            self.remaining = all;
            self.remaining.shuffle(rng);
        }
        // A stopped server and a standby accept no other changes.
        if let Some(change) = self
            .open
            .pop_if(|last| matches!(last, ServerChange::Outage | ServerChange::Promotion))
        {
            return (change, false);
        }
        let is_rotation = |change: &ServerChange| matches!(change, ServerChange::Rotation { .. });
        let may_begin = self.open.is_empty() || self.open.len() < MAX_OPEN_CHANGES && rng.random();
        let next = self
            .remaining
            .pop_if(|next| may_begin && !(is_rotation(next) && self.open.iter().any(is_rotation)));
        let Some(mut change) = next else {
            return (self.open.remove(rng.random_range(..self.open.len())), false);
        };
        if let ServerChange::Rotation { is_secret_first } = &mut change {
            *is_secret_first &= self.has_logged_in;
            self.rotations += 1;
        }
        self.open.push(change);
        (change, true)
    }

    /// Returns the password that a direct client uses: the newest one that both the site and the
    /// server know, or the site's if there is none.
    fn site_password(&self) -> String {
        let is_rotating = self
            .open
            .iter()
            .any(|change| matches!(change, ServerChange::Rotation { .. }));
        nth_password(self.rotations - u32::from(is_rotating))
    }
}

fn nth_password(rotations: u32) -> String {
    if rotations == 0 {
        PASSWORD.to_owned()
    } else {
        format!("password-{rotations}")
    }
}

fn compare_logins<D: DatabaseUnderTest>(name: &'static str, server: &D) {
    let mut run = DifferentialRun::new(name, 2 * server.changes().len() as u64);
    let mut schedule = ChangeSchedule::default();
    while run.next_case() {
        if run.deadline.is_some() {
            sleep_until(Instant::now() + Duration::from_millis(rand::random_range(PAUSE_MS)));
        }
        let (change, begins) = schedule.next_step(&mut run.rng, server.changes());
        match change {
            ServerChange::Sql { begin, end } => server.sql(if begins { begin } else { end }),
            ServerChange::Outage => server.set_running(!begins),
            ServerChange::Promotion => server.set_standby(begins),
            ServerChange::Rotation { is_secret_first } => {
                let password = nth_password(schedule.rotations);
                match is_secret_first == begins {
                    true => fs::write(server.secret_file(), password).unwrap(),
                    false => server.set_password(&password),
                }
                schedule.has_logged_in = false;
            }
        }
        let is_secret_outdated = schedule.open.contains(&ServerChange::Rotation {
            is_secret_first: false,
        });
        for database in [
            "shop",
            *["", "shop", "scratch"].choose(&mut run.rng).unwrap(),
        ] {
            let (login, [direct, mut through_warren]) =
                server.log_in(&mut run, &schedule.site_password(), database);
            schedule.has_logged_in |= through_warren.is_ok();
            if let (Err(expected), Err(error)) = (&direct, &through_warren) {
                let difference =
                    if is_secret_outdated && error.contains("rejected the login for user `app`") {
                        Some(if expected.contains(D::PASSWORD_ERROR) {
                            "db-site-password"
                        } else {
                            "db-password-pause"
                        })
                    } else {
                        (expected.contains(D::CONNECT_ERROR)
                            && error.contains("refused the connection"))
                        .then_some("db-unreachable")
                    };
                if let Some(id) = difference {
                    run.excuse(id);
                    through_warren.clone_from(&direct);
                }
            }
            let step = if begins { "begin" } else { "end" };
            let operation = format!(
                "{step} {change:?}, then log in with {login}; open: {:?}",
                schedule.open
            );
            run.compare(operation, &direct, &through_warren);
        }
    }
    run.finish();
}

/// Returns the database that a direct client must name to get the same session.
fn direct_database<'a>(run: &mut DifferentialRun, database: &'a str) -> &'a str {
    if database.is_empty() {
        run.excuse("db-default-database");
        return "shop";
    }
    database
}

impl DatabaseUnderTest for PostgresFixture {
    const PASSWORD_ERROR: &'static str = "password authentication failed";
    const CONNECT_ERROR: &'static str = "Connection refused";

    fn changes(&self) -> Vec<ServerChange> {
        let statements = [
            (
                "ALTER ROLE app SET work_mem = '7MB'",
                "ALTER ROLE app RESET ALL",
            ),
            (
                "ALTER DATABASE shop SET default_transaction_read_only = on",
                "ALTER DATABASE shop RESET ALL",
            ),
            (
                "REVOKE CONNECT ON DATABASE shop FROM PUBLIC, app",
                "GRANT CONNECT ON DATABASE shop TO app",
            ),
            ("ALTER ROLE app NOLOGIN", "ALTER ROLE app LOGIN"),
            (
                "ALTER ROLE app CONNECTION LIMIT 0",
                "ALTER ROLE app CONNECTION LIMIT -1",
            ),
            ("CREATE DATABASE scratch", "DROP DATABASE scratch"),
        ];
        [common_changes(&statements), vec![ServerChange::Promotion]].concat()
    }

    fn sql(&self, statement: &str) {
        self.database.sql(statement);
    }

    fn set_password(&self, password: &str) {
        self.sql(&format!("ALTER ROLE app PASSWORD '{password}'"));
    }

    fn set_running(&self, is_running: bool) {
        if is_running {
            self.database.launch()
        } else {
            self.database.stop()
        }
    }

    fn set_standby(&self, is_standby: bool) {
        if is_standby {
            self.database.restart_as_standby()
        } else {
            self.database.promote()
        }
    }

    fn secret_file(&self) -> PathBuf {
        self.site.path("secret-0")
    }

    fn log_in(
        &self,
        run: &mut DifferentialRun,
        password: &str,
        database: &str,
    ) -> (String, [LoginResult; 2]) {
        const QUERY: &str = "SELECT current_user, current_database(), pg_is_in_recovery(), \
            current_setting('work_mem'), current_setting('transaction_read_only'), \
            current_setting('application_name')";
        let wanted = ["any", "any", "read-write", "standby"]
            .choose(&mut run.rng)
            .unwrap();
        let options = |database| format!("target_session_attrs={wanted} dbname='{database}'");
        let direct = format!(
            "{} user=app port={} sslmode=require sslrootcert=/nonexistent",
            options(direct_database(run, database)),
            self.database.port()
        );
        // Warren goes first, so that it has the least time to notice the change.
        let [through_warren, direct] = [
            self.psql(&self.token, &options(database), QUERY),
            self.psql(password, &direct, QUERY),
        ]
        .map(|psql| run_client(psql, " failed: "));
        let direct = direct.map(|row| {
            run.excuse("db-caller-name");
            row + " (etl)"
        });
        (options(database), [direct, through_warren])
    }
}

impl DatabaseUnderTest for MysqlFixture {
    const PASSWORD_ERROR: &'static str = "1045 (28000)";
    const CONNECT_ERROR: &'static str = "Can't connect";

    fn changes(&self) -> Vec<ServerChange> {
        common_changes(&[
            ("SET GLOBAL autocommit = 0", "SET GLOBAL autocommit = 1"),
            // This is how a replica is promoted.
            ("SET GLOBAL read_only = 1", "SET GLOBAL read_only = 0"),
            (
                "REVOKE ALL ON shop.* FROM app@'%'",
                "GRANT ALL ON shop.* TO app@'%'",
            ),
            (
                "ALTER USER app@'%' ACCOUNT LOCK",
                "ALTER USER app@'%' ACCOUNT UNLOCK",
            ),
            ("DROP DATABASE shop", "CREATE DATABASE shop"),
            (
                "CREATE DATABASE scratch; GRANT ALL ON scratch.* TO app@'%'",
                "DROP DATABASE scratch",
            ),
        ])
    }

    fn sql(&self, statement: &str) {
        self.database.sql(statement);
    }

    fn set_password(&self, password: &str) {
        self.sql(&format!("ALTER USER app@'%' IDENTIFIED BY '{password}'"));
    }

    fn set_running(&self, is_running: bool) {
        if is_running {
            self.database.launch()
        } else {
            self.database.shut_down()
        }
    }

    fn set_standby(&self, _: bool) {
        unreachable!("a MySQL replica differs only in `read_only`");
    }

    fn secret_file(&self) -> PathBuf {
        self.site.path("secret-0")
    }

    fn log_in(
        &self,
        run: &mut DifferentialRun,
        password: &str,
        database: &str,
    ) -> (String, [LoginResult; 2]) {
        const QUERY: &str = "SELECT CURRENT_USER(), DATABASE(), @@read_only, @@autocommit";
        let option = format!("--database={database}");
        let mut direct = mysql_client(&["--host=127.0.0.1", "--user=app", "-e", QUERY]);
        direct
            .env("MYSQL_PWD", password)
            .arg(format!("--port={}", self.database.port()));
        // Without a CA file, the client spends most of its time loading the system's.
        direct.arg(format!(
            "--ssl-ca={}",
            self.database.certificate().display()
        ));
        direct.arg(format!("--database={}", direct_database(run, database)));
        let [through_warren, direct] =
            [self.client_command(&self.token, &[&option], QUERY), direct]
                .map(|client| run_client(client, "ERROR "));
        (option, [direct, through_warren])
    }
}

fn common_changes(statements: &[(&'static str, &'static str)]) -> Vec<ServerChange> {
    let rotations = [true, false].map(|is_secret_first| ServerChange::Rotation { is_secret_first });
    let statements = statements
        .iter()
        .map(|&(begin, end)| ServerChange::Sql { begin, end });
    statements
        .chain(rotations)
        .chain([ServerChange::Outage])
        .collect()
}

/// Runs a client. Its error message begins after `prefix`.
fn run_client(mut client: Command, prefix: &str) -> LoginResult {
    let result = stdout_or_stderr(&client.output().map_err(|error| error.to_string())?);
    result.map_err(|error| {
        error
            .split_once(prefix)
            .map_or(&*error, |(_, message)| message)
            .to_owned()
    })
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_logins_match_direct_logins() {
    compare_logins("PostgreSQL logins", &PostgresFixture::new(&[PASSWORD]));
}

#[test]
#[ignore = "needs MariaDB"]
fn mysql_logins_match_direct_logins() {
    compare_logins("MySQL logins", &MysqlFixture::new(&[PASSWORD]));
}

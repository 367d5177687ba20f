//! LDAP resources in front of a real `slapd`, used with `ldapsearch` and Python's `ldap3`.

use std::{
    env,
    fs::{self, File},
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Output, Stdio},
    thread,
    time::Duration,
};

use tempfile::TempDir;
use warren_testkit::{
    Site, assert_holds, eventually,
    requirements::{Requirement, require},
};

use crate::databases::postgres::HEALTH_CHECK;

pub(crate) const SITE_DN: &str = "cn=warren,dc=corp";
pub(crate) const PASSWORD: &str = "only-the-site-knows-this";
const USER_COUNT: usize = 25;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Simple binds require TLS, as they do in Active Directory.
const SLAPD_CONFIG: &str = "include /etc/ldap/schema/core.schema
modulepath /usr/lib/ldap
moduleload back_mdb
moduleload syncprov
TLSCertificateFile cert.pem
TLSCertificateKeyFile key.pem
security simple_bind=1
database mdb
suffix dc=corp
directory .
access to attrs=userPassword by self write by anonymous auth
access to * by users read
overlay syncprov
";

/// A directory on loopback, with [`USER_COUNT`] users and a referral. It logs every packet in
/// cleartext.
pub(crate) struct Slapd {
    dir: TempDir,
    pub(crate) start_tls: SocketAddr,
    ldaps: SocketAddr,
    /// A shell that kills the server when its input is closed, even if the test process dies.
    supervisor: Child,
}

impl Slapd {
    pub(crate) fn start() -> Self {
        require(&[
            Requirement::Program("slapd"),
            Requirement::Program("ldapsearch"),
        ]);
        let dir = tempfile::tempdir().unwrap();
        let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let mut entries = format!(
            "dn: dc=corp\nobjectClass: dcObject\nobjectClass: organization\no: Corp\n\n\
             dn: {SITE_DN}\nobjectClass: person\nsn: Service\nuserPassword: {PASSWORD}\n\n\
             dn: ou=branch,dc=corp\nobjectClass: referral\nobjectClass: extensibleObject\n\
             ref: ldap://127.0.0.1:1/ou=branch,dc=corp\n\n"
        );
        for number in 0..USER_COUNT {
            entries += &format!(
                "dn: cn=user{number},dc=corp\nobjectClass: person\nsn: User\nuserPassword: pw\n\n"
            );
        }
        for (name, contents) in [
            ("cert.pem", certified.cert.pem()),
            ("key.pem", certified.signing_key.serialize_pem()),
            ("slapd.conf", SLAPD_CONFIG.to_owned()),
            ("entries.ldif", entries),
        ] {
            fs::write(dir.path().join(name), contents).unwrap();
        }
        let [start_tls, ldaps] = [(); 2].map(|()| warren_testkit::ports::reserve());
        let script = format!(
            "slapadd -w -f slapd.conf -l entries.ldif || exit
             slapd -f slapd.conf -h 'ldap://{start_tls} ldaps://{ldaps}' -d stats,packets &
             cat >/dev/null; kill -KILL $!; wait"
        );
        let supervisor = Command::new("sh")
            .args(["-c", &script])
            .env("PATH", format!("{}:/usr/sbin", env::var("PATH").unwrap()))
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let slapd = Self {
            dir,
            start_tls,
            ldaps,
            supervisor,
        };
        eventually("slapd starts", TIMEOUT, || {
            slapd.log().contains("slapd starting").then_some(())
        });
        slapd
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.path().join("log")).unwrap()).into_owned()
    }

    pub(crate) fn failed_binds(&self) -> usize {
        self.log().matches("RESULT tag=97 err=49").count()
    }

    pub(crate) fn change_password(&self, old: &str, new: &str) {
        let output = Command::new("ldappasswd")
            .env("LDAPTLS_REQCERT", "never")
            .args(["-x", "-H", &format!("ldaps://{}", self.ldaps)])
            .args(["-D", SITE_DN, "-w", old, "-s", new])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Searches the log's hex dumps, whose lines end with up to 16 bytes in hex and then as text.
    fn has_seen(&self, text: &str) -> bool {
        let log = self.log();
        let rows = log
            .lines()
            .filter_map(|line| line.split_once("0:  ")?.1.get(..48));
        let digits = rows.flat_map(str::split_whitespace);
        let bytes: Vec<_> = digits
            .filter_map(|digits| u8::from_str_radix(digits, 16).ok())
            .collect();
        bytes
            .windows(text.len())
            .any(|window| window == text.as_bytes())
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        // This closes the shell's input first.
        let _ = self.supervisor.wait();
    }
}

/// A site with the resource `dir`, which agents reach with StartTLS, and a caller that may use
/// every resource.
struct Fixture {
    site: Site,
    slapd: Slapd,
    address: SocketAddr,
    token: String,
}

impl Fixture {
    fn start(agents: usize, password: &str) -> Self {
        let slapd = Slapd::start();
        let mut site = Site::builder()
            .gateway_args(&["--domain", "dir.example.com"])
            .start();
        let secret = site.path("password");
        let config = site.path("agent.yaml");
        fs::write(&secret, password).unwrap();
        let yaml = format!(
            "secrets: {{dir: {{source: 'file:{}', for: '127.0.0.1:1024-65535', server_ca: '{}'}}}}\n\
             {HEALTH_CHECK}\n",
            secret.display(),
            slapd.dir.path().join("cert.pem").display()
        );
        fs::write(&config, yaml).unwrap();
        for number in 0..agents {
            site.add_agent(
                &format!("agent-{number}"),
                &["--config", config.to_str().unwrap()],
            );
        }
        site.wait_for_members(agents);
        let address = create_resource(&site, "dir", slapd.start_tls, "");
        let caller = site.run_json(&["callers", "create", "etl", "--allow", "site/*"]);
        assert!(
            caller["endpoints"][0]["url"]
                .as_str()
                .unwrap()
                .starts_with("ldaps://dir--site."),
            "{caller}"
        );
        let token = caller["token"].as_str().unwrap().to_owned();
        Self {
            site,
            slapd,
            address,
            token,
        }
    }

    /// Searches for all users, in pages of 10.
    fn ldapsearch(&self, url: &str, options: &[&str]) -> Output {
        let mut command = Command::new("ldapsearch");
        command
            .env("LDAPTLS_CACERT", self.site.ca_path())
            .args(["-x", "-H", url])
            .args(options);
        command
            .args(["-b", "dc=corp", "-E", "pr=10/noprompt", "(sn=User)", "cn"])
            .output()
            .unwrap()
    }

    fn search_with(&self, password: &str) -> Output {
        self.ldapsearch(
            &format!("ldaps://{}", self.address),
            &["-D", "cn=etl", "-w", password],
        )
    }

    fn problems(&self, resource: &str) -> String {
        self.site.resource(resource)["problems"].to_string()
    }
}

fn create_resource(site: &Site, name: &str, target: SocketAddr, settings: &str) -> SocketAddr {
    site.create_resource_with(
        name,
        target,
        &[
            "--ldap",
            &format!("user={SITE_DN},password=secret:dir{settings}"),
            "--health-check",
            "3s",
        ],
    )
}

#[track_caller]
fn assert_all_users(output: &Output) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        stdout.matches("\ndn: cn=user").count(),
        USER_COUNT,
        "{stdout}"
    );
    assert_eq!(stdout.matches("\npagedresults: ").count(), 3, "{stdout}");
    assert!(!stdout.contains("\nref: "), "{stdout}");
}

/// `ldapsearch` exits with the LDAP result code.
#[track_caller]
fn assert_result(output: &Output, code: i32, message: &str) {
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert!(
        output.status.code() == Some(code) && text.contains(message),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs OpenLDAP"]
fn ldapsearch_binds_with_a_token_that_never_reaches_the_directory() {
    let fixture = Fixture::start(1, PASSWORD);
    let Fixture {
        site,
        slapd,
        address,
        token,
    } = &fixture;
    let cleartext = format!("ldap://{address}");
    let credentials = ["-D", "CORP\\etl", "-w", token];
    assert_all_users(&fixture.search_with(token));
    assert_all_users(&fixture.ldapsearch(&cleartext, &[&["-ZZ"][..], &credentials].concat()));
    let over_ldaps = create_resource(site, "ldaps", slapd.ldaps, ",implicit_tls=on");
    assert_all_users(&fixture.ldapsearch(&format!("ldaps://{over_ldaps}"), &credentials));

    assert_result(&fixture.search_with("wrn_wrong_token"), 49, "invalid token");
    assert_result(
        &fixture.ldapsearch(&cleartext, &credentials),
        13,
        "requires TLS",
    );
    assert_result(
        &fixture.ldapsearch(&cleartext, &["-ZZ"]),
        50,
        "authentication required",
    );
    assert!(
        slapd.has_seen(PASSWORD) && slapd.has_seen("ldap://127.0.0.1:1/"),
        "the log shows packets"
    );
    assert!(!slapd.has_seen(token) && !slapd.has_seen("wrn_wrong_token"));
    assert_eq!(slapd.failed_binds(), 0);

    // The secret's default policy keeps the password off connections without TLS.
    create_resource(site, "plain", slapd.start_tls, ",tls=off");
    eventually("the policy refuses", TIMEOUT, || {
        fixture
            .problems("plain")
            .contains("requires TLS")
            .then_some(())
    });

    // Through `warren connect`, a password is optional, but it must be a token.
    for (options, code) in [
        (String::new(), 0),
        (format!("-D x -w {token}"), 0),
        ("-D x -w pw".to_owned(), 49),
    ] {
        let program =
            format!("ldapsearch -x -H ldap://$WARREN_ADDR_DIR {options} -b dc=corp cn=user7");
        let connect = ["connect", "site/dir", "--exec", "sh", "-c", &program];
        let output = site.run_with_env(&connect, &[("WARREN_TOKEN", token)]);
        assert_eq!(
            (output.code, output.stdout.contains("dn: cn=user7")),
            (code, code == 0),
            "{}",
            output.stderr
        );
    }
}

#[test]
#[ignore = "needs OpenLDAP"]
fn read_only_secret_cannot_change_the_directory() {
    const NEW_PASSWORD: &str = "chosen-by-the-caller";
    let fixture = Fixture::start(1, PASSWORD);
    let Fixture {
        site,
        slapd,
        address,
        token,
    } = &fixture;
    let file = site.path("agent.yaml");
    fs::write(
        &file,
        fs::read_to_string(&file)
            .unwrap()
            .replace("source:", "read_only: true, source:"),
    )
    .unwrap();
    site.agents[0].process.send_sighup();
    let run = |program: &str, args: &[&str]| {
        let mut command = Command::new(program);
        command.env("LDAPTLS_CACERT", site.ca_path());
        command.args([
            "-x",
            "-H",
            &format!("ldaps://{address}"),
            "-D",
            "cn=etl",
            "-w",
            token,
        ]);
        command.args(args).output().unwrap()
    };
    eventually("the policy is in effect", TIMEOUT, || {
        let output = run("ldapdelete", &["cn=nobody,dc=corp"]);
        String::from_utf8_lossy(&output.stderr)
            .contains("only to read")
            .then_some(())
    });

    let changes = site.path("changes.ldif");
    let ldif = format!(
        "dn: {SITE_DN}\nchangetype: modify\nreplace: userPassword\nuserPassword: {NEW_PASSWORD}\n"
    );
    fs::write(&changes, ldif).unwrap();
    assert_result(
        &run("ldapmodify", &["-f", changes.to_str().unwrap()]),
        50,
        "only to read",
    );
    assert_result(&run("ldappasswd", &["-s", NEW_PASSWORD]), 1, "only to read");
    assert!(!slapd.has_seen(NEW_PASSWORD));
    assert_all_users(&fixture.search_with(token));
}

const LDAP3_CLIENT: &str = r#"
import ssl, sys
from ldap3 import ALL, AUTO_BIND_TLS_BEFORE_BIND, Connection, Server, Tls
port, main_port, ca, token = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]

tls = Tls(validate=ssl.CERT_REQUIRED, ca_certs_file=ca, valid_names=["localhost"])
server = Server("127.0.0.1", port, tls=tls, get_info=ALL)
connection = Connection(server, "etl@corp.internal", token, auto_bind=AUTO_BIND_TLS_BEFORE_BIND)
assert server.info.naming_contexts == ["dc=corp"], server.info
results = connection.extend.standard.paged_search("dc=corp", "(sn=User)", paged_size=10, generator=False)
print(len(results), {result["type"] for result in results})
print(connection.bind(), connection.extend.standard.who_am_i())
print(connection.rebind("cn=user1,dc=corp", "guessed-password"), connection.result["result"])

host = "dir--site.dir.example.com"
tls = Tls(validate=ssl.CERT_REQUIRED, ca_certs_file=ca, sni=host, valid_names=["*.dir.example.com"])
connection = Connection(Server("127.0.0.1", main_port, use_ssl=True, tls=tls), "etl", token, auto_bind=True)
print(connection.extend.standard.who_am_i())
"#;

#[test]
#[ignore = "needs OpenLDAP and ldap3"]
fn ldap3_pages_through_results_and_rebinds_only_with_its_token() {
    require(&[Requirement::Python("ldap3")]);
    let Fixture {
        site,
        slapd,
        address,
        token,
    } = &Fixture::start(1, PASSWORD);
    let ports = [address.port(), site.listen_addr().port()].map(|port| port.to_string());
    let mut python = Command::new("python3");
    let output = python
        .args(["-c", LDAP3_CLIENT])
        .args(ports)
        .args([&site.ca_path(), token])
        .output()
        .unwrap();
    let expected =
        format!("{USER_COUNT} {{'searchResEntry'}}\nTrue dn:{SITE_DN}\nFalse 49\ndn:{SITE_DN}\n");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        expected,
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        slapd.has_seen(PASSWORD) && !slapd.has_seen(token) && !slapd.has_seen("guessed-password")
    );
    assert_eq!(slapd.failed_binds(), 0);
}

#[test]
#[ignore = "needs OpenLDAP"]
fn new_binds_succeed_while_an_agent_is_killed() {
    let mut fixture = Fixture::start(3, PASSWORD);
    let mut victim = fixture.site.agents.remove(fixture.site.leader_index());
    assert_all_users(&fixture.search_with(&fixture.token));
    victim.process.kill();
    for _ in 0..20 {
        assert_all_users(&fixture.search_with(&fixture.token));
    }
}

#[test]
#[ignore = "needs OpenLDAP"]
fn rejected_site_password_is_sent_twice_until_it_changes() {
    let fixture = Fixture::start(1, "outdated");
    let url = format!("ldaps://{}", fixture.address);
    let ca = fixture.site.ca_path();
    thread::scope(|scope| {
        for _ in 0..8 {
            let mut command = Command::new("ldapwhoami");
            command.env("LDAPTLS_CACERT", &ca).args([
                "-x",
                "-H",
                &url,
                "-D",
                "cn=etl",
                "-w",
                &fixture.token,
            ]);
            scope.spawn(move || assert!(!command.output().unwrap().status.success()));
        }
    });
    let is_reported = || {
        fixture
            .problems("dir")
            .contains("invalid credentials (LDAP result 49)")
            .then_some(())
    };
    eventually(
        "the status names the directory's code",
        TIMEOUT,
        is_reported,
    );
    // The directory logs a result after sending it.
    eventually("the bind is logged", TIMEOUT, || {
        (fixture.slapd.failed_binds() > 1).then_some(())
    });
    assert_holds("health checks do not retry", Duration::from_secs(7), || {
        fixture.slapd.failed_binds() == 2
    });

    fs::write(fixture.site.path("password"), PASSWORD).unwrap();
    let succeeds = || {
        fixture
            .search_with(&fixture.token)
            .status
            .success()
            .then_some(())
    };
    eventually("the new password is used", TIMEOUT, succeeds);
    assert_eq!(fixture.slapd.failed_binds(), 2);

    // Each step of a rotation that starts with the secret costs one failed bind, and no caller
    // notices.
    fs::write(fixture.site.path("password"), "the-next-one").unwrap();
    (0..2).for_each(|_| assert_all_users(&fixture.search_with(&fixture.token)));
    fixture.slapd.change_password(PASSWORD, "the-next-one");
    (0..2).for_each(|_| assert_all_users(&fixture.search_with(&fixture.token)));
    assert_eq!(fixture.slapd.failed_binds(), 4);
}

#[test]
#[ignore = "needs OpenLDAP"]
fn mistyped_password_has_one_count_for_all_agents_and_targets() {
    let slapd = Slapd::start();
    let mut site = Site::builder().start();
    let key = site.site_key();
    for number in 0..3 {
        site.add_agent(&format!("agent-{number}"), &["--site-key", &key]);
    }
    site.wait_for_members(3);
    let ca = slapd.dir.path().join("cert.pem").display().to_string();
    let set_password = |value| {
        site.set_secret(
            "dir",
            value,
            &["--for", "127.0.0.1:1024-65535", "--server-ca", &ca],
        )
        .assert_success()
    };
    let wait_until_checked = |healthy_agents: u32| {
        for name in ["dir", "ldaps"] {
            eventually("all agents have checked the password", TIMEOUT, || {
                let resource = site.resource(name);
                (resource["pending_agents"] == 0 && resource["healthy_agents"] == healthy_agents)
                    .then_some(())
            });
        }
    };
    set_password("typo");
    create_resource(&site, "dir", slapd.start_tls, "");
    create_resource(&site, "ldaps", slapd.ldaps, ",implicit_tls=on");
    wait_until_checked(0);
    assert_eq!(slapd.failed_binds(), 2);

    set_password(PASSWORD);
    wait_until_checked(3);
    // Each agent tries the new value once, and resets the directory's count with the previous one.
    set_password("another-typo");
    for name in ["dir", "ldaps"] {
        site.run(&["resources", "test", name]).assert_success();
    }
    wait_until_checked(3);
    assert_eq!(slapd.failed_binds(), 2 + 3);
}

#[test]
#[ignore = "needs OpenLDAP"]
fn malformed_messages_get_a_notice_of_disconnection() {
    let fixture = Fixture::start(1, PASSWORD);
    let nested = [0x30, 0x80].repeat(10_000);
    for input in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"\x30\x84\x7f\xff\xff\xff\x02\x01\x01\x60",
        &nested,
    ] {
        let mut socket = TcpStream::connect(fixture.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(input).unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).unwrap();
        // Message ID 0, an extended response, and the result code `protocolError`.
        assert!(
            matches!(response[..], [0x30, _, 2, 1, 0, 0x78, _, 0x0a, 1, 2, ..]),
            "{response:02x?}"
        );
        assert!(
            response.ends_with(b"1.3.6.1.4.1.1466.20036"),
            "{response:02x?}"
        );
    }
    assert_all_users(&fixture.search_with(&fixture.token));
}

//! The Python and TypeScript SDKs, the Terraform provider and their examples. The checks are in
//! `sdk/tests` and `sdk/terraform`.

use std::{fs, path::Path, process::Command, thread};

use warren_testkit::{
    Postgres, Site,
    requirements::{Requirement, require},
    target, warren_binary,
};

const PASSWORD: &str = "only-the-site-knows-this";

#[test(heavy)]
#[ignore = "needs Python, Node.js, Go, OpenTofu and PostgreSQL"]
fn sdks_take_a_customer_from_sign_up_to_a_query() {
    require(&["python3", "node", "go", "tofu"].map(Requirement::Program));
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/tests");
    let database = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    database.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    database.sql("CREATE DATABASE shop OWNER app");
    database.enable_tls("host all all 127.0.0.0/8 scram-sha-256");
    let config = fs::read_to_string(tests.join("gateway.yaml")).unwrap();
    // The gateway has a public certificate, and the SDKs get the same `ca.pem` as the CLI.
    let public = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = database.data_dir().with_file_name("public.pem");
    let pem = public.cert.pem() + &public.signing_key.serialize_pem();
    fs::write(&file, pem).unwrap();
    let file = file.display().to_string();
    let site = Site::builder()
        .gateway_args(&["--caller-cert", &file])
        .gateway_config(&config)
        .start();
    let env = [
        ("WARREN_API", site.url()),
        ("WARREN_CA", site.ca_path()),
        (
            "SSL_CERT_FILE",
            site.write_file("system.pem", &public.cert.pem()),
        ),
        ("WARREN_TOKEN", site.admin_token()),
        ("TEST_BINARY", warren_binary().display().to_string()),
        ("TEST_DATABASE", format!("127.0.0.1:{}", database.port())),
        ("TEST_PASSWORD", PASSWORD.to_owned()),
        ("TEST_ECHO", target::echo().to_string()),
    ];
    thread::scope(|scope| {
        for language in ["python", "typescript", "terraform"] {
            let mut command = match language {
                "terraform" => Command::new(tests.join("../terraform/acceptance-test")),
                _ => Command::new(tests.join("run")),
            };
            command.arg(language).envs(env.clone());
            scope.spawn(move || {
                let run = command.output().unwrap();
                println!(
                    "{}{}",
                    String::from_utf8_lossy(&run.stdout),
                    String::from_utf8_lossy(&run.stderr)
                );
                assert!(run.status.success(), "the {language} SDK failed");
            });
        }
    });
}

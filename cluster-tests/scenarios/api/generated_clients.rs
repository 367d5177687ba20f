//! A Go client that a third-party generator produces from the OpenAPI document. For Python and
//! TypeScript, see `sdks.rs`.

use std::{path::Path, process::Command};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
};

#[test(heavy)]
#[ignore = "needs Go and curl"]
fn generated_go_client_compiles_and_works() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    require(&["go", "curl"].map(Requirement::Program));
    let site = Site::with_agents(1);
    let run = Command::new(folder.join("test-generated-clients"))
        .args([site.url(), site.ca_path(), site.admin_token()])
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&run.stdout);
    assert!(
        run.status.success(),
        "{output}{}",
        String::from_utf8_lossy(&run.stderr)
    );
    assert!(output.contains("go works"), "{output}");
}

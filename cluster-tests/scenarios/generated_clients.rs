//! API clients that third-party generators produce from the API's schema.

use std::{path::Path, process::Command};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
};

#[test]
#[ignore = "needs Python, Node.js, Go and curl"]
fn generated_clients_compile_and_work() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    require(&["python3", "node", "go", "curl"].map(Requirement::Program));
    assert!(
        folder.join("node_modules").exists(),
        "cluster-tests/clients/install-generators has not been run"
    );
    let site = Site::with_agents(1);
    let run = Command::new(folder.join("test-generated-clients"))
        .args([site.url(), site.ca_path(), site.admin_token()])
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&run.stdout);
    assert!(run.status.success(), "{output}{}", String::from_utf8_lossy(&run.stderr));
    for language in ["python", "typescript", "go"] {
        assert!(output.contains(&format!("{language} works")), "{output}");
    }
}

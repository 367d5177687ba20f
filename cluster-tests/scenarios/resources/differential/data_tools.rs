//! Runs generated pyarrow and s3fs calls on a folder, and on moto, which emulates Amazon S3.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

use rand::RngExt;
use serde_json::Value;
use warren_testkit::requirements::{Requirement, require};

use super::{DifferentialRun, files::start_site_with_folder};
use crate::resources::http_wire::start_connect;

/// Python with the packages, whose version of botocore conflicts with that of boto3.
const PYTHON: &str = "python-data-tools";
const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/scenarios/resources/differential/data_tools.py"
);

#[test]
#[ignore = "needs pyarrow, s3fs and moto"]
fn pyarrow_and_s3fs_get_the_results_of_amazon_s3() {
    require(&[Requirement::Program(PYTHON)]);
    let site = start_site_with_folder();
    let (_connect, address) = start_connect(&site, "site/drop");
    let mut script = Command::new(PYTHON)
        .args([SCRIPT, &format!("http://{address}")])
        .envs([
            ("NO_PROXY", "*"),
            ("no_proxy", "*"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut seeds = script.stdin.take().unwrap();
    let mut lines = BufReader::new(script.stdout.take().unwrap()).lines();
    let mut run = DifferentialRun::new("data tools", 3);
    while run.next_case() {
        writeln!(seeds, "{}", run.rng.random::<u64>()).unwrap();
        let line = lines.next().expect("the script has failed").unwrap();
        for [call, direct, through_warren] in
            serde_json::from_str::<Vec<[Value; 3]>>(&line).unwrap()
        {
            run.compare(call, &direct.to_string(), &through_warren.to_string());
        }
    }
    drop(seeds);
    script.wait().unwrap();
    run.finish();
}

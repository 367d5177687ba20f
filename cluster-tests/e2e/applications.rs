//! Benchmarks an HTTP application through Warren and through an nginx reverse proxy over a pair of
//! stunnels.
//!
//! Requires Debian's nginx, stunnel4 and wrk, and an otherwise idle machine. Set `WARREN_BEFORE` to
//! the path of an earlier build to include it in the comparison.

use std::{env, net::SocketAddr, path::Path, process::Command};

use warren_testkit::{ChildGuard, LaunchEnv, Site, ports, usage};

use crate::process::{run_checked, start_nginx, start_server, start_web_server, write_file};

const ROUNDS: usize = 3;
const SECONDS: u64 = 3;
const KEEP_ALIVE_HEADER: &str = "X-Kept: yes";
const WORKLOADS: [HttpWorkload; 3] = [
    HttpWorkload {
        description: "kept connections",
        callers: 64,
        file: "index.html",
        header: KEEP_ALIVE_HEADER,
    },
    HttpWorkload {
        description: "a new connection each",
        callers: 64,
        file: "index.html",
        header: "Connection: close",
    },
    HttpWorkload {
        description: "downloads of 10 MB",
        callers: 4,
        file: "large",
        header: KEEP_ALIVE_HEADER,
    },
];

#[derive(Debug, Clone, Copy)]
struct HttpWorkload {
    description: &'static str,
    callers: usize,
    file: &'static str,
    header: &'static str,
}

/// The result of one wrk run.
#[derive(Debug, Clone, Copy)]
struct WrkResult {
    per_second: f64,
    p99_ms: f64,
    /// CPU time per request for the whole machine, including wrk and the application.
    cpu_us: f64,
}

pub(crate) fn run_benchmark() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    write_file(dir.path(), "large", &"x".repeat(10_000_000));
    let (application, _application) = start_web_server(dir.path());
    let ([pooled, unpooled], _peer) = start_reverse_proxy(dir.path(), application);
    let (warren_address, _site) = start_warren(&LaunchEnv::default(), application);
    let before = env::var_os("WARREN_BEFORE")
        .map(|program| start_warren(&LaunchEnv::with_binary(program), application));
    let mut endpoints = vec![
        ("warren", warren_address),
        ("nginx with a pool", pooled),
        ("nginx without", unpooled),
    ];
    endpoints.extend(
        before
            .as_ref()
            .map(|(address, _)| ("warren before", *address)),
    );

    for load in WORKLOADS {
        let round = |_| {
            endpoints
                .iter()
                .map(|(_, address)| run_wrk(*address, load))
                .collect()
        };
        let rounds: Vec<Vec<_>> = (0..ROUNDS).map(round).collect();
        let median_for = |index: usize| median(rounds.iter().map(|round| round[index]).collect());
        println!(
            "-- {}, {} at once, medians of {ROUNDS} rounds",
            load.description, load.callers
        );
        for (index, (name, _)) in endpoints.iter().enumerate() {
            println!(
                "{name:<18}{}; warren has {:.2} x",
                format_result(median_for(index)),
                median_for(0).per_second / median_for(index).per_second
            );
        }
    }
}

fn start_warren(program: &LaunchEnv, application: SocketAddr) -> (SocketAddr, Site) {
    let mut site = Site::builder().gateway_in(program.clone()).start();
    site.grow_to(1, program, &[]);
    (
        site.create_resource_with("web", application, &["--http", "on"]),
        site,
    )
}

fn format_result(
    WrkResult {
        per_second,
        p99_ms,
        cpu_us,
    }: WrkResult,
) -> String {
    format!("{per_second:>8.0} requests/s, p99 {p99_ms:>6.1} ms, {cpu_us:>5.0} us of CPU each")
}

/// Starts nginx as a TLS reverse proxy that reaches the application through two stunnels. The first
/// address uses an upstream connection pool. The second opens a connection per request, which is
/// nginx's default.
fn start_reverse_proxy(dir: &Path, application: SocketAddr) -> ([SocketAddr; 2], [ChildGuard; 3]) {
    let [listen, unpooled, near, far] = [(); 4].map(|()| ports::reserve());
    let certified =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let certificate = write_file(dir, "cert.pem", &certified.cert.pem());
    let key = write_file(dir, "key.pem", &certified.signing_key.serialize_pem());
    let common = "foreground = yes\npid =\ndebug = err\nsocket = l:TCP_NODELAY=1\nsocket = r:TCP_NODELAY=1\n\
                  ciphersuites = TLS_AES_128_GCM_SHA256\n[web]\n";
    let stunnel = |name: &str, listen: SocketAddr, more: &str| {
        let file = write_file(dir, name, &format!("{common}accept = {listen}\n{more}"));
        start_server(Command::new("stunnel").arg(file), listen)
    };
    let server_side = stunnel(
        "far.conf",
        far,
        &format!("connect = {application}\ncert = {certificate}\nkey = {key}\n"),
    );
    let client_side = stunnel(
        "near.conf",
        near,
        &format!("client = yes\nconnect = {far}\nCAfile = {certificate}\nverifyChain = yes\n"),
    );
    // Force TLS 1.3 to match Warren. Before 1.23.4, nginx defaults to TLS 1.2, which resumes
    // without a key exchange.
    let proxy = format!(
        "upstream web {{ server {near}; keepalive 64; }}
         ssl_protocols TLSv1.3; ssl_certificate {certificate}; ssl_certificate_key {key}; keepalive_requests 1000000;
         ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256; proxy_max_temp_file_size 0;
         server {{ listen {unpooled} ssl; location / {{ proxy_pass http://{near}; }} }}
         server {{ listen {listen} ssl;
         location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection \"\"; }} }}"
    );
    (
        [listen, unpooled],
        [
            start_nginx(dir, "proxy", listen, &proxy),
            client_side,
            server_side,
        ],
    )
}

fn run_wrk(
    address: SocketAddr,
    HttpWorkload {
        callers,
        file,
        header,
        ..
    }: HttpWorkload,
) -> WrkResult {
    let url = format!("https://{address}/{file}");
    let seconds = format!("-d{SECONDS}s");
    let before = usage::machine_cpu_seconds();
    let output = run_checked(Command::new("wrk").args([
        "-t1",
        &format!("-c{callers}"),
        &seconds,
        "--latency",
        "-H",
        header,
        &url,
    ]));
    let busy = (usage::machine_cpu_seconds() - before) * 1e6;
    assert!(!output.contains("Non-2xx"), "{output}");
    let after = |word: &str| {
        let rest = output
            .split(word)
            .nth(1)
            .unwrap_or_else(|| panic!("{word} is missing: {output}"));
        rest.split_whitespace()
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    let per_second: f64 = after("Requests/sec:").parse().expect("a number");
    let p99 = after(" 99%");
    let unit = |end, factor: f64| Some(p99.strip_suffix(end)?.parse::<f64>().ok()? * factor);
    let p99_ms = unit("ms", 1.0)
        .or_else(|| unit("us", 1e-3))
        .or_else(|| unit("s", 1e3));
    let requests = per_second * SECONDS as f64;
    WrkResult {
        per_second,
        p99_ms: p99_ms.expect("a time"),
        cpu_us: busy / requests,
    }
}

fn median(mut all: Vec<WrkResult>) -> WrkResult {
    all.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
    all[all.len() / 2]
}

//! OpenTelemetry trace export from real processes, including collector outages and TLS.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::TcpListener,
    time::Duration,
};

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use warren_testkit::{LaunchEnv, Postgres, Process, Site, caller, eventually, http, ports, target};

mod collector;

use collector::{Collector, Span};

const TIMEOUT: Duration = Duration::from_secs(15);
/// The service and name of each span of a session through one gateway and one agent.
const SESSION_SPANS: [(&str, &str); 4] = [
    ("warren-agent", "dial"),
    ("warren-agent", "session"),
    ("warren-gateway", "attempt"),
    ("warren-gateway", "session"),
];

/// Returns an environment in which a process exports its spans to `url`.
fn exporting_to(url: &str) -> LaunchEnv {
    LaunchEnv::default()
        .with_env("OTEL_EXPORTER_OTLP_ENDPOINT", url)
        .with_env("OTEL_BSP_SCHEDULE_DELAY", "200")
}

fn start_site(launch_env: &LaunchEnv) -> Site {
    let mut site = Site::builder().gateway_in(launch_env.clone()).start();
    site.add_agent_in(launch_env, "agent-1", &[]);
    site.wait_for_members(1);
    site
}

/// Returns the trace ID of the newest session of `resource`.
fn newest_trace_id(site: &Site, resource: &str) -> String {
    let newest = site.sessions(resource).remove(0);
    newest["trace_id"].as_str().unwrap().to_owned()
}

/// Returns the service and name of each span, sorted.
fn span_names(spans: &[Span]) -> Vec<(&str, &str)> {
    let mut values: Vec<_> = spans
        .iter()
        .map(|span| (span.service.as_str(), span.name.as_str()))
        .collect();
    values.sort_unstable();
    values
}

/// Waits until a trace has exactly these spans.
fn wait_for_spans(collector: &Collector, trace: &str, expected: &[(&str, &str)]) -> Vec<Span> {
    let arrived = || {
        let spans = collector.spans_of_trace(trace);
        let is_complete = span_names(&spans) == expected;
        is_complete.then_some(spans)
    };
    eventually(&format!("{expected:?} of {trace}"), TIMEOUT, arrived).0
}

fn find_span<'a>(spans: &'a [Span], service: &str, name: &str) -> &'a Span {
    spans
        .iter()
        .find(|span| (span.service.as_str(), span.name.as_str()) == (service, name))
        .unwrap()
}

#[test]
fn session_produces_one_trace_across_gateway_and_agent() {
    let collector = Collector::start();
    let launch_env =
        exporting_to(&collector.url()).with_env("OTEL_RESOURCE_ATTRIBUTES", "region=ohio");
    let mut site = start_site(&launch_env);
    let echo = site.create_resource("echo", target::echo());

    // While the session is open, the spans of its setup have already arrived.
    let (mut session, _) = caller::open_echo(echo).unwrap();
    let trace = newest_trace_id(&site, "echo");
    wait_for_spans(&collector, &trace, &[SESSION_SPANS[0], SESSION_SPANS[2]]);
    caller::round_trip(&mut session, b"twelve bytes").unwrap();
    drop(session);
    let spans = wait_for_spans(&collector, &trace, &SESSION_SPANS);

    let root = find_span(&spans, "warren-gateway", "session");
    let attempt = find_span(&spans, "warren-gateway", "attempt");
    let agent_session = find_span(&spans, "warren-agent", "session");
    let dial = find_span(&spans, "warren-agent", "dial");
    let parents = [root, attempt, agent_session, dial].map(|span| span.parent.clone());
    assert_eq!(
        parents,
        [
            String::new(),
            root.id.clone(),
            attempt.id.clone(),
            agent_session.id.clone()
        ]
    );
    let kinds = [root, attempt, agent_session, dial].map(|span| span.kind);
    assert_eq!(
        kinds,
        [
            SpanKind::Server,
            SpanKind::Client,
            SpanKind::Server,
            SpanKind::Client
        ]
    );
    assert!(
        spans
            .iter()
            .all(|span| span.start_ns <= span.end_ns && !span.is_error),
        "{spans:#?}"
    );
    assert_eq!(root.attributes["warren.resource.name"], "echo");
    // "are you there?" and "twelve bytes".
    assert_eq!(
        (
            &*root.attributes["warren.session.bytes_to_target"],
            &*agent_session.attributes["warren.session.bytes_to_target"]
        ),
        ("26", "26")
    );
    assert_eq!(root.attributes["warren.agent.id"], site.agents[0].id);
    assert_eq!(
        agent_session.resource["service.instance.id"],
        site.agents[0].id
    );
    assert_eq!(
        (
            &*agent_session.resource["warren.group.name"],
            &*agent_session.resource["warren.agent.name"]
        ),
        ("site", "agent-1")
    );
    assert_eq!(root.resource["region"], "ohio");
    assert_eq!(dial.attributes["server.address"], "127.0.0.1");

    let details = site.run_json(&["sessions", "show", &trace]);
    assert_eq!(details["trace_id"], trace.as_str());
    assert_eq!(
        site.run(&["sessions", "show", &trace.replace(|_: char| true, "0")])
            .code,
        1
    );

    // Both processes report a failed session as an error.
    let refused =
        site.create_resource_with("refused", target::refusing(), &["--when-down", "accept"]);
    assert!(caller::closes_without_data(refused));
    let spans = wait_for_spans(
        &collector,
        &newest_trace_id(&site, "refused"),
        &SESSION_SPANS,
    );
    assert!(spans.iter().all(|span| span.is_error), "{spans:#?}");
    assert_eq!(
        find_span(&spans, "warren-agent", "dial").attributes["error.type"],
        "refused"
    );

    // A process flushes its remaining spans when it exits.
    caller::verify_echo(echo, 10).unwrap();
    let last = newest_trace_id(&site, "echo");
    for process in [&mut site.agents[0].process, &mut site.gateway] {
        process.terminate();
        process.wait(Duration::from_secs(40));
    }
    assert_eq!(span_names(&collector.spans_of_trace(&last)), SESSION_SPANS);
}

#[test]
fn stalled_collector_does_not_affect_sessions_and_export_resumes() {
    let collector = Collector::start_at(ports::reserve());
    let address = collector.address;
    let launch_env = exporting_to(&collector.url())
        .with_env("OTEL_TRACES_SAMPLER", "parentbased_traceidratio")
        .with_env("OTEL_TRACES_SAMPLER_ARG", "0.5")
        .with_env("OTEL_EXPORTER_OTLP_TIMEOUT", "2000");
    let mut site = start_site(&launch_env);
    let echo = site.create_resource("echo", target::echo());
    let open = |count: usize| (0..count).for_each(|_| caller::verify_echo(echo, 100).unwrap());
    open(40);
    // Either all processes export a trace, or none does.
    let traces = |collector: &Collector| {
        let mut traces: BTreeMap<_, Vec<Span>> = BTreeMap::new();
        for span in collector.spans() {
            traces.entry(span.trace.clone()).or_default().push(span);
        }
        traces
            .into_values()
            .map(|spans| span_names(&spans) == SESSION_SPANS)
            .collect::<Vec<_>>()
    };
    let arrived = || {
        Some(traces(&collector))
            .filter(|all| all.len() > 5 && all.iter().all(|is_complete| *is_complete))
    };
    let (sampled, _) = eventually("the sampled traces are complete", TIMEOUT, arrived);
    assert!(
        sampled.len() < 35,
        "{} of 40 are not about a half",
        sampled.len()
    );

    drop(collector);
    let stalled = TcpListener::bind(address).unwrap();
    let exported = |site: &mut Site, result: &str| {
        let metrics = http::metrics(site.gateway.address("metrics"));
        http::sum_samples(
            &metrics,
            "warren_otlp_spans_total",
            &format!("result=\"{result}\""),
        )
    };
    let before = exported(&mut site, "exported");
    let failure_message = "trace export failed";
    let recovery_message = "trace export recovered";
    let both_logged = |site: &Site, line: &str| {
        let has_logged = |process: &Process| process.log().contains(line);
        (has_logged(&site.gateway) && has_logged(&site.agents[0].process)).then_some(())
    };
    eventually("both processes log the export failure", TIMEOUT, || {
        open(5);
        both_logged(&site, failure_message)
    });
    open(20);

    drop(stalled);
    let collector = Collector::start_at(address);
    eventually("spans arrive again", TIMEOUT, || {
        open(2);
        (traces(&collector)
            .iter()
            .filter(|is_complete| **is_complete)
            .count()
            > 5)
        .then_some(())
    });
    eventually("both processes log the recovery", TIMEOUT, || {
        both_logged(&site, recovery_message)
    });
    assert_eq!(
        site.gateway.log().matches(failure_message).count(),
        1,
        "the failure is logged once"
    );
    assert!(exported(&mut site, "exported") > before);
    assert!(exported(&mut site, "failed") > 0.0);
}

#[test]
fn export_uses_configured_ca_and_authorization_header() {
    let collector = Collector::start();
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let ca = path("ca.pem");
    let url = collector.serve_https(ca.as_ref());
    // At this log level, libraries would log the headers if they ever did.
    let verbose = ["--log", "debug,h2=trace,hyper=trace,tonic=trace"];
    let with_token = |token: &str| {
        exporting_to(&url)
            .with_env("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca)
            .with_env(
                "OTEL_EXPORTER_OTLP_HEADERS",
                format!("authorization=Bearer%20{token}"),
            )
    };
    let builder = Site::builder().gateway_in(with_token("hush-1"));
    let mut site = builder.gateway_args(&verbose).start();
    site.add_agent_in(&with_token("hush-of-agent"), "agent-1", &verbose);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let open = || caller::verify_echo(echo, 100).unwrap();
    open();
    wait_for_spans(&collector, &newest_trace_id(&site, "echo"), &SESSION_SPANS);
    let values = ["warren-gateway", "warren-agent"]
        .map(|service| collector.last_authorization(service).unwrap());
    assert_eq!(values, ["Bearer hush-1", "Bearer hush-of-agent"]);

    // An agent that trusts only the system's roots, which do not include the collector's.
    let other = path("other.pem");
    Collector::start().serve_https(other.as_ref());
    let place = exporting_to(&url)
        .with_env("SSL_CERT_FILE", &other)
        .with_env("SSL_CERT_DIR", "");
    site.add_agent_in(&place, "agent-2", &verbose);
    site.wait_for_members(2);
    eventually("the second agent logs the export failure", TIMEOUT, || {
        open();
        site.agents[1]
            .process
            .log()
            .contains("trace export failed")
            .then_some(())
    });
    let log = site.agents[1].process.log();
    assert!(log.contains("signed by an untrusted CA"), "{log}");
    assert!(collector.spans().iter().all(|span| {
        span.resource
            .get("warren.agent.name")
            .is_none_or(|name| name == "agent-1")
    }));

    for process in [&site.gateway, &site.agents[0].process] {
        let log = process.log();
        assert!(
            log.contains("TRACE h2") || log.contains("TRACE hyper"),
            "library logs are enabled"
        );
        assert!(
            !log.contains("hush"),
            "a secret in the log of {}",
            process.pid()
        );
    }

    // A wrong variable costs only the traces.
    let wrong = exporting_to(&url).with_env("OTEL_EXPORTER_OTLP_CERTIFICATE", path("none.pem"));
    site.add_agent_in(&wrong, "agent-3", &[]);
    site.wait_for_members(3);
    let log = site.agents[2].process.log();
    assert!(
        log.contains("trace export disabled") && log.contains("none.pem"),
        "{log}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn forwarded_session_produces_one_trace() {
    let postgres = Postgres::start(&[]);
    let collector = Collector::start();
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let launch_env = exporting_to(&collector.url());
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder()
        .gateway_in(launch_env.clone())
        .gateway_args(&shared)
        .start();
    site.add_agent_in(&launch_env, "agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());

    let dir = site.path("gateway-2");
    let own = [
        "gateway",
        "--listen",
        "127.0.0.1:0",
        "--ingress-host",
        "127.0.0.2",
        "--data-dir",
    ];
    let data = dir.join("data");
    let data = data.to_str().unwrap();
    let args = own
        .iter()
        .chain([&data])
        .chain(&shared)
        .map(ToString::to_string);
    let mut other = Process::start("gateway-2", &dir, &args.collect::<Vec<_>>(), &launch_env);
    other.wait_ready();
    let second_gateway = (std::net::Ipv4Addr::new(127, 0, 0, 2), echo.port()).into();
    eventually("the second gateway serves the resource", TIMEOUT, || {
        caller::open_echo(second_gateway).ok()
    });
    caller::verify_echo(second_gateway, 100).unwrap();

    let trace = newest_trace_id(&site, "echo");
    let expected = [
        ("warren-agent", "dial"),
        ("warren-agent", "session"),
        ("warren-gateway", "attempt"),
        ("warren-gateway", "forward"),
        ("warren-gateway", "session"),
        ("warren-gateway", "session"),
    ];
    let spans = wait_for_spans(&collector, &trace, &expected);
    // The chain of spans from the dial back to the caller's connection.
    let mut chain = vec![find_span(&spans, "warren-agent", "dial")];
    while let Some(parent) = spans
        .iter()
        .find(|span| span.id == chain[chain.len() - 1].parent)
    {
        chain.push(parent);
    }
    let names: Vec<_> = chain.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "dial", "session", "attempt", "session", "forward", "session"
        ]
    );
    let gateways: BTreeSet<_> = chain[2..]
        .iter()
        .map(|span| &span.resource["service.instance.id"])
        .collect();
    assert_eq!(gateways.len(), 2, "{spans:#?}");
    assert_eq!(chain[5].parent, "");
}

//! A minimal HTTP client for metrics and health endpoints, and helpers for the Prometheus text
//! format.

use std::{
    io::{self, Read, Write},
    net::SocketAddr,
};

use crate::caller;

/// Sends a GET request and returns the status code and body.
///
/// # Errors
///
/// Fails on an I/O error or a malformed response.
pub fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let mut socket = caller::connect(address)?;
    write!(
        socket,
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
    )?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let malformed = || io::Error::other(format!("malformed HTTP response: {response}"));
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(malformed)?;
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or_else(malformed)?;
    Ok((status, body.to_owned()))
}

/// Returns the body of `/metrics`. Panics if the request fails.
pub fn metrics(address: SocketAddr) -> String {
    let (status, text) = get(address, "/metrics").expect("metrics are served");
    assert_eq!(status, 200, "{text}");
    text
}

/// Sum of the samples of `name` whose labels contain `labels`; 0 when there is none.
pub fn sum_samples(metrics: &str, name: &str, labels: &str) -> f64 {
    let samples = metrics
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (found, series_labels) = series.split_once('{').unwrap_or((series, ""));
            (found == name && series_labels.contains(labels)).then(|| value.parse::<f64>().ok())?
        });
    samples.sum()
}

/// Names of all metrics in the text.
pub fn metric_names(metrics: &str) -> Vec<&str> {
    let types = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    types.filter_map(|line| line.split(' ').next()).collect()
}

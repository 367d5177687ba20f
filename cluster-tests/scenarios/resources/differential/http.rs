//! Sends each generated request to an application directly and through Warren, and compares both
//! what the application receives and what the client receives.

use std::{
    fs,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{
    HeaderMap, Request,
    body::{Bytes, Frame},
    client::conn::http2,
    header::{HeaderName, HeaderValue},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, runtime::Runtime, time::timeout};
use warren_testkit::Site;

use super::DifferentialRun;
use crate::resources::http_wire::{
    Content, Fields, WireClient, WireMessage, serve, start_connect, to_bytes, to_text,
};

mod generate;

use generate::{
    HOST_WIDE_HEADERS, PROXY_HEADERS, generate_request, generate_response, with_origin,
};

/// How a request travels through Warren.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Http1,
    Http2,
    /// Through `warren connect`, to a resource with site credentials.
    Credentialed,
}

/// The application's next response, and the requests that it has received.
#[derive(Default)]
struct Script {
    response: WireMessage,
    received: Vec<WireMessage>,
}

struct Http2Client {
    runtime: Runtime,
    address: SocketAddr,
    sender: http2::SendRequest<BoxBody<Bytes, !>>,
}

#[test]
fn http_exchanges_match_a_direct_connection() {
    let script = Arc::new(Mutex::new(Script::default()));
    let shared = script.clone();
    let application = serve(([127, 0, 0, 1], 0), move |mut request, stream| {
        request.read_body(stream)?;
        let response = shared.lock().unwrap().response.clone();
        let has_body = response.has_body(request.word(0));
        shared.lock().unwrap().received.push(request);
        response.write_head(stream)?;
        if has_body {
            response.write_body(stream)?;
        }
        Ok(!response.closes_connection())
    });
    let mut site = Site::builder().start();
    let secret = site.path("secret");
    let config = site.path("agent.yaml");
    fs::write(&secret, "hunter2").unwrap();
    let policy = format!("for: '{application}', use: ['header:X-Api-Key'], min_tls: none");
    fs::write(
        &config,
        format!(
            "secrets: {{key: {{source: 'file:{}', {policy}}}}}",
            secret.display()
        ),
    )
    .unwrap();
    site.add_agent("agent", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);
    let port = site.create_resource_with("open", application, &["--http", "on"]);
    site.create_resource_with(
        "keyed",
        application,
        &["--http", "header=X-Api-Key,value=secret:key"],
    );
    let (_connect, local_port) = start_connect(&site, "site/keyed");
    let [mut direct, mut http1, mut credentialed] =
        [application, port, local_port].map(WireClient::new);
    let mut http2 = Http2Client::connect(port);
    let refused_head = WireMessage::request("HEAD", "/").with("X-HTTP-Method", "DELETE");
    assert_eq!(
        http2.send(&refused_head).line,
        "HTTP/2 400",
        "an error response to HEAD has no body"
    );

    let mut run = DifferentialRun::new("http", 240);
    for route in [Route::Http1, Route::Http2, Route::Credentialed]
        .into_iter()
        .cycle()
    {
        if !run.next_case() {
            break;
        }
        let request = generate_request(&mut run.rng, route == Route::Http2);
        let response = with_origin(
            &generate_response(&mut run.rng, request.word(0)),
            application,
        );
        let operation = format!(
            "{route:?} {:?} answered with {:?}",
            request.line, response.line
        );
        script.lock().unwrap().response = response;
        let take_received = || std::mem::take(&mut script.lock().unwrap().received);
        let expected_response = direct.send(&with_origin(&request, application));
        let expected_request = take_received().pop().unwrap();
        let response = match route {
            Route::Http1 => http1.send(&with_origin(&request, port)),
            Route::Http2 => http2.send(&with_origin(&request, port)),
            Route::Credentialed => credentialed.send(&with_origin(&request, local_port)),
        };
        let mut received = take_received();
        if let Some((id, status)) = expected_refusal(&request) {
            run.excuse(id);
            run.compare(
                operation,
                &(status, 0),
                &(response.status(), received.len()),
            );
        } else if let (Some(seen), true) = (received.pop(), received.is_empty()) {
            let mut requests = MessagePair {
                run: &mut run,
                route,
                direct: expected_request,
                warren: seen,
            };
            requests.excuse_request_differences();
            requests.compare(&format!("request of {operation}"));
            let mut responses = MessagePair {
                run: &mut run,
                route,
                direct: expected_response,
                warren: response,
            };
            responses.excuse_response_differences(&request, application);
            responses.compare(&format!("response of {operation}"));
        } else {
            run.compare(
                operation,
                &"delivered once",
                &&*format!("{} {}", response.line, response.text()),
            );
        }
    }
    run.finish();
}

fn expected_refusal(request: &WireMessage) -> Option<(&'static str, u16)> {
    if request.word(1).contains(['<', '\u{ff}']) {
        return Some(("http-invalid-target", 400));
    }
    if request.word(0) == "TRACE" {
        return Some(("http-refused-methods", 405));
    }
    request
        .header("x-http-method-override")
        .map(|_| ("http-method-override", 400))
}

/// One message as it was received directly and through Warren.
struct MessagePair<'a> {
    run: &'a mut DifferentialRun,
    route: Route,
    direct: WireMessage,
    warren: WireMessage,
}

impl MessagePair<'_> {
    /// Applies an intended difference to the messages, and counts it if it changed either.
    fn excuse(
        &mut self,
        id: &'static str,
        change: impl FnOnce(&mut WireMessage, &mut WireMessage),
    ) {
        let before = [without_body(&self.direct), without_body(&self.warren)];
        change(&mut self.direct, &mut self.warren);
        if before != [without_body(&self.direct), without_body(&self.warren)] {
            self.run.excuse(id);
        }
    }

    fn excuse_request_differences(&mut self) {
        self.excuse("http-hop-by-hop", |direct, warren| {
            remove(
                direct,
                &[
                    "connection",
                    "keep-alive",
                    "x-hop",
                    "te",
                    "transfer-encoding",
                ],
            );
            remove(warren, &["connection", "te", "transfer-encoding"]);
        });
        self.excuse("http-proxy-headers", |direct, _| {
            remove(direct, &PROXY_HEADERS)
        });
        self.excuse("http-added-headers", |_, warren| {
            remove(warren, &["x-forwarded-for", "warren-caller", "x-api-key"]);
        });
        self.excuse("http-cookie-lines", |direct, _| {
            let lines: Vec<String> = values(direct, "cookie")
                .map(|line| line.to_string())
                .collect();
            if lines.len() > 1 {
                remove(direct, &["cookie"]);
                direct.headers.push(("Cookie".to_owned(), lines.join("; ")));
            }
        });
        if self.route == Route::Credentialed {
            self.excuse("http-trailers", |direct, _| {
                remove(direct, &["trailer"]);
                direct.trailers.clear();
            });
        }
    }

    fn excuse_response_differences(&mut self, request: &WireMessage, application: SocketAddr) {
        self.excuse("http-hop-by-hop", |direct, warren| {
            if direct.header("content-length").is_none() {
                remove(warren, &["content-length"]);
            }
            remove(direct, &["connection", "keep-alive", "transfer-encoding"]);
            remove(warren, &["connection", "transfer-encoding"]);
        });
        self.excuse("http-added-headers", |direct, warren| {
            if direct.header("date").is_none() {
                remove(warren, &["date"]);
            }
        });
        self.excuse("http-host-wide-headers", |direct, _| {
            remove(direct, &HOST_WIDE_HEADERS)
        });
        self.excuse("http-interim-responses", |direct, _| direct.interim.clear());
        self.excuse("http-redirects", |direct, _| {
            for url in values(direct, "location") {
                if let Some(path) = url.strip_prefix(&format!("http://{application}")) {
                    *url = path.to_owned();
                }
            }
        });
        self.excuse("http-cookie-attributes", |direct, _| {
            for cookie in values(direct, "set-cookie") {
                *cookie = cookie
                    .replace("; Domain=erp.corp", "")
                    .replace("; Secure", "");
            }
        });
        self.excuse("http-cookie-names", |_, warren| {
            warren.headers.retain(|(_, value)| {
                !(value.starts_with("__warren-") && value.ends_with("; Max-Age=0"))
            });
            for cookie in
                values(warren, "set-cookie").filter(|cookie| cookie.contains("; HttpOnly"))
            {
                *cookie = cookie
                    .split_once('~')
                    .map_or("not renamed", |(_, rest)| rest)
                    .to_owned();
            }
        });
        if request.header("te").is_none() {
            self.excuse("http-trailers", |direct, _| direct.trailers.clear());
        }
        if self.route == Route::Http2 {
            // HTTP/2 has no reason phrase.
            self.direct.line = format!("HTTP/2 {}", self.direct.status());
        }
    }

    fn compare(mut self, operation: &str) {
        let keeps_case = self.route != Route::Http2;
        // The order matters only among headers with the same name (RFC 9110, section 5.3).
        for message in [&mut self.direct, &mut self.warren] {
            let headers = message
                .headers
                .iter_mut()
                .filter(|(name, _)| !(keeps_case && name.contains("-gEn")));
            headers
                .chain(&mut message.trailers)
                .for_each(|(name, _)| name.make_ascii_lowercase());
            message
                .headers
                .sort_by_key(|(name, _)| name.to_ascii_lowercase());
        }
        // Leave only the differences for the report.
        while let Some(index) = self
            .direct
            .headers
            .iter()
            .zip(&self.warren.headers)
            .position(|(a, b)| a == b)
        {
            self.direct.headers.remove(index);
            self.warren.headers.remove(index);
        }
        self.run.compare(operation, &self.direct, &self.warren);
    }
}

fn without_body(message: &WireMessage) -> (Fields, Fields, Vec<String>) {
    (
        message.headers.clone(),
        message.trailers.clone(),
        message.interim.clone(),
    )
}

fn remove(message: &mut WireMessage, names: &[&str]) {
    message
        .headers
        .retain(|(found, _)| !names.iter().any(|name| found.eq_ignore_ascii_case(name)));
}

fn values<'a>(message: &'a mut WireMessage, name: &'a str) -> impl Iterator<Item = &'a mut String> {
    message
        .headers
        .iter_mut()
        .filter(move |(found, _)| found.eq_ignore_ascii_case(name))
        .map(|(_, value)| value)
}

impl Http2Client {
    fn connect(address: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let sender = runtime.block_on(async {
            let socket = TcpStream::connect(address).await.unwrap();
            socket.set_nodelay(true).unwrap();
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket))
                .await
                .unwrap();
            tokio::spawn(connection);
            sender
        });
        Self {
            runtime,
            address,
            sender,
        }
    }

    /// Like [`WireClient::send`].
    fn send(&mut self, message: &WireMessage) -> WireMessage {
        let data = Bytes::from(message.body.0.clone());
        let body = if message.is_chunked() {
            let trailers =
                Some(to_header_map(&message.trailers)).filter(|trailers| !trailers.is_empty());
            let frames: Vec<_> = [Frame::data(data)]
                .into_iter()
                .chain(trailers.map(Frame::trailers))
                .collect();
            StreamBody::new(stream::iter(frames.into_iter().map(Ok::<_, !>))).boxed()
        } else {
            Full::new(data).boxed()
        };
        let url = [
            format!("http://{}", self.address).into_bytes(),
            to_bytes(message.word(1)),
        ]
        .concat();
        let mut request = Request::builder()
            .method(message.word(0))
            .uri(url)
            .body(body)
            .unwrap();
        *request.headers_mut() = to_header_map(&message.headers);
        request.headers_mut().remove("host");
        request.headers_mut().remove("transfer-encoding");
        let exchange = async {
            self.sender.ready().await?;
            let (head, body) = self.sender.send_request(request).await?.into_parts();
            let body = body.collect().await?;
            anyhow::Ok(WireMessage {
                line: format!("HTTP/2 {}", head.status.as_u16()),
                headers: to_fields(&head.headers),
                trailers: body.trailers().map(to_fields).unwrap_or_default(),
                body: Content(body.to_bytes().to_vec()),
                interim: Vec::new(),
            })
        };
        let result = self
            .runtime
            .block_on(async { timeout(Duration::from_secs(15), exchange).await? });
        result.unwrap_or_else(|error| WireMessage::new(format!("failed: {error:#}")))
    }
}

fn to_header_map(fields: &[(String, String)]) -> HeaderMap {
    let convert = |(name, value): &(String, String)| {
        (
            name.parse::<HeaderName>().unwrap(),
            HeaderValue::from_bytes(&to_bytes(value)).unwrap(),
        )
    };
    fields.iter().map(convert).collect()
}

fn to_fields(headers: &HeaderMap) -> Fields {
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), to_text(value.as_bytes())))
        .collect()
}

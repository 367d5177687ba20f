//! A mock Kubernetes API server that reports the replica count of one StatefulSet, and serves fixed
//! objects.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
};

use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::{ServerConfig, ServerConnection, StreamOwned, crypto::aws_lc_rs::default_provider};
use rustls_pki_types::PrivateKeyDer;

/// The token that pods must send.
const TOKEN: &str = "a pod's token";

/// A mock API server on loopback, with one service account.
#[derive(Debug)]
pub struct FakeKubernetesApi {
    address: SocketAddr,
    replicas: Arc<AtomicU32>,
    objects: Arc<ObjectsByPath>,
}

type ObjectsByPath = Mutex<BTreeMap<String, String>>;

impl FakeKubernetesApi {
    /// Serves `stateful_set` in the namespace `site`, and writes the service account's token and CA
    /// certificate to `account_dir`.
    pub fn start(stateful_set: &str, replicas: u32, account_dir: &Path) -> Self {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed([String::from("127.0.0.1")]).expect("generate certificate");
        fs::create_dir_all(account_dir).expect("create service account directory");
        fs::write(account_dir.join("token"), TOKEN).expect("write service account file");
        fs::write(account_dir.join("ca.crt"), cert.pem()).expect("write service account file");
        let key = PrivateKeyDer::try_from(signing_key.serialize_der()).expect("valid private key");
        let tls = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("aws-lc supports these versions")
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .expect("certificate and key are a pair");
        let tls = Arc::new(tls);
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
        let address = listener.local_addr().expect("listener has an address");
        let desired = Arc::new(AtomicU32::new(replicas));
        let replicas = desired.clone();
        let path = format!("/apis/apps/v1/namespaces/site/statefulsets/{stateful_set}");
        let objects = Arc::new(ObjectsByPath::default());
        let served = objects.clone();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                // Errors show up in the client's log.
                let _ = respond(socket, &tls, &path, desired.load(Relaxed), &served);
            }
        });
        Self {
            address,
            replicas,
            objects,
        }
    }

    /// Serves `body` at `path`. A PATCH request replaces it with its own body.
    pub fn put(&self, path: &str, body: &str) {
        self.objects
            .lock()
            .expect("no thread has panicked")
            .insert(path.to_owned(), body.to_owned());
    }

    /// Sets the replica count, like `kubectl scale`. The test must start and stop the pods itself.
    pub fn scale(&self, replicas: u32) {
        self.replicas.store(replicas, Relaxed);
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

fn respond(
    socket: TcpStream,
    tls: &Arc<ServerConfig>,
    path: &str,
    replicas: u32,
    objects: &ObjectsByPath,
) -> std::io::Result<()> {
    let connection = ServerConnection::new(tls.clone()).map_err(std::io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, socket));
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head)? > 0 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut patch = String::new();
    stream
        .by_ref()
        .take(length.unwrap_or(0))
        .read_to_string(&mut patch)?;
    let has_token = head.contains(&format!("Bearer {TOKEN}\r\n"));
    let mut objects = objects
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    let (status, body) = match objects.get_mut(head.split(' ').nth(1).unwrap_or_default()) {
        Some(object) if has_token => {
            if head.starts_with("PATCH ") {
                *object = patch;
            }
            ("200 OK", object.clone())
        }
        None if has_token && head.starts_with(&format!("GET {path} ")) => {
            // Pods ask while they terminate, so at least one is not ready.
            let status = format!(r#"{{"readyReplicas": {}}}"#, replicas.saturating_sub(1));
            (
                "200 OK",
                format!(
                    r#"{{"metadata": {{}}, "spec": {{"replicas": {replicas}}}, "status": {status}}}"#
                ),
            )
        }
        _ => ("403 Forbidden", String::new()),
    };
    write!(
        stream.get_mut(),
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    stream.get_mut().flush()
}

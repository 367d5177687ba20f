//! Tests of address selection and fallback.

use tokio::net::{TcpListener, TcpSocket};

use super::*;

#[tokio::test]
async fn unresponsive_address_falls_back_to_next() {
    let silent = TcpSocket::new_v4().unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let black_hole = silent.local_addr().unwrap();
    // One connection fills this backlog, and the kernel then drops further SYNs.
    let _listening = silent.listen(0).unwrap();
    let _filler = TcpStream::connect(black_hole).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let socket = timeout(CONNECT_TIMEOUT, connect_first(vec![black_hole, address]))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(socket.peer_addr().unwrap(), address);
}

#[test]
fn address_families_are_interleaved() {
    let interleave = |addresses: &[&str]| {
        let addresses = addresses
            .iter()
            .map(|address| address.parse().unwrap())
            .collect();
        happy_eyeballs::interleave_families(addresses)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let a = "[fd00::1]:1";
    let b = "[fd00::2]:1";
    let c = "[fd00::3]:1";
    assert_eq!(
        interleave(&[a, b, c, "10.0.0.1:1", "10.0.0.2:1"]),
        [a, "10.0.0.1:1", b, "10.0.0.2:1", c]
    );
    assert_eq!(
        interleave(&["10.0.0.1:1", "10.0.0.2:1", a]),
        ["10.0.0.1:1", a, "10.0.0.2:1"]
    );
    assert_eq!(interleave(&[b, a]), [b, a]);
    assert!(interleave(&[]).is_empty());
}

#[tokio::test]
#[ignore = "needs IPv6 loopback"]
async fn ipv6_only_host_is_reachable() {
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let socket = Direct.connect("::1", address.port()).await.unwrap();
    assert_eq!(socket.socket().peer_addr().unwrap(), address);
    // The earlier addresses refuse the connection or are unreachable.
    let dead = ["127.0.0.1:1".parse().unwrap(), "[::1]:1".parse().unwrap()];
    let socket = connect_first(happy_eyeballs::interleave_families(
        dead.into_iter().chain([address]).collect(),
    ))
    .await
    .unwrap();
    assert_eq!(socket.peer_addr().unwrap(), address);
}

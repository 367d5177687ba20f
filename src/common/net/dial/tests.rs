//! Tests of address selection and fallback.

use tokio::net::{TcpListener, TcpSocket};

use super::*;

#[tokio::test]
async fn an_address_that_is_silent_does_not_keep_the_next_from_being_tried() {
    let silent = TcpSocket::new_v4().unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = silent.local_addr().unwrap();
    // One connection fills this backlog, and the kernel then drops further SYNs.
    let _listening = silent.listen(0).unwrap();
    let _filler = TcpStream::connect(nobody).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let there = listener.local_addr().unwrap();
    let socket = timeout(CONNECT_WITHIN, connect_first(vec![nobody, there])).await.unwrap().unwrap();
    assert_eq!(socket.peer_addr().unwrap(), there);
}

#[test]
fn the_families_take_turns() {
    let turns = |places: &[&str]| {
        let places = places.iter().map(|place| place.parse().unwrap()).collect();
        happy_eyeballs::by_turns(places).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let (a, b, c) = ("[fd00::1]:1", "[fd00::2]:1", "[fd00::3]:1");
    assert_eq!(turns(&[a, b, c, "10.0.0.1:1", "10.0.0.2:1"]), [a, "10.0.0.1:1", b, "10.0.0.2:1", c]);
    assert_eq!(turns(&["10.0.0.1:1", "10.0.0.2:1", a]), ["10.0.0.1:1", a, "10.0.0.2:1"]);
    assert_eq!(turns(&[b, a]), [b, a]);
    assert!(turns(&[]).is_empty());
}

#[tokio::test]
#[ignore = "needs IPv6 loopback"]
async fn a_gateway_that_has_ipv6_only_is_reached() {
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let there = listener.local_addr().unwrap();
    let socket = Direct.connect("::1", there.port()).await.unwrap();
    assert_eq!(socket.peer_addr().unwrap(), there);
    // The earlier addresses refuse the connection or are unreachable.
    let dead = ["127.0.0.1:1".parse().unwrap(), "[::1]:1".parse().unwrap()];
    let socket =
        connect_first(happy_eyeballs::by_turns(dead.into_iter().chain([there]).collect())).await.unwrap();
    assert_eq!(socket.peer_addr().unwrap(), there);
}

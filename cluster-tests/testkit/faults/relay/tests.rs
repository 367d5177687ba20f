use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
};

use super::*;
use crate::{assert_holds, caller, eventually, load, target, uninterrupted};

const TIMEOUT: Duration = Duration::from_secs(5);

fn open_echo_session() -> (Relay, TcpStream, RelayConnection) {
    let relay = Relay::start(target::echo());
    let (socket, _) = caller::open_echo(relay.address()).unwrap();
    let connection = only_connection(&relay);
    (relay, socket, connection)
}

fn only_connection(relay: &Relay) -> RelayConnection {
    let connections = relay.connections();
    assert_eq!(connections.len(), 1);
    connections[0].clone()
}

/// Sends all bytes. Returns the bytes that come back, and the error that ended the stream.
fn send_and_read_to_end(socket: &mut TcpStream, bytes: &[u8]) -> (Vec<u8>, Option<ErrorKind>) {
    let _ = socket.write_all(bytes);
    let mut received = Vec::new();
    let end = socket
        .read_to_end(&mut received)
        .err()
        .map(|error| error.kind());
    (received, end)
}

#[test]
fn forwards_all_bytes_and_half_close() {
    let relay = Relay::start(target::echo());
    caller::verify_echo(relay.address(), 3 << 20).unwrap();
    eventually("the connection is over", TIMEOUT, || {
        relay.connections().is_empty().then_some(())
    });
    assert_eq!(relay.accepted(), 1);
}

#[test]
fn cut_after_closes_at_exact_byte_with_fin_or_reset() {
    let (_relay, mut socket, connection) = open_echo_session();
    connection.cut_after(Direction::ToAgent, 1_000, CloseMode::Fin);
    let bytes = caller::pattern(5_000);
    let (received, end) = send_and_read_to_end(&mut socket, &bytes);
    assert_eq!((received.len(), end), (1_000, None));
    assert_eq!(received, bytes[..1_000]);
    assert!(!connection.is_open());

    let (relay, mut socket, connection) = open_echo_session();
    let before = connection.bytes_forwarded(Direction::ToGateway);
    connection.cut_after(Direction::ToGateway, 7, CloseMode::Reset);
    let (_, end) = send_and_read_to_end(&mut socket, &bytes);
    assert_eq!(end, Some(ErrorKind::ConnectionReset));
    assert_eq!(connection.bytes_forwarded(Direction::ToGateway) - before, 7);
    assert!(relay.connections().is_empty());
}

#[test]
fn black_hole_holds_bytes_until_healed() {
    let (relay, mut socket, connection) = open_echo_session();
    let mut passed = connection.bytes_forwarded(Direction::ToGateway);
    for directions in [
        &[Direction::ToGateway][..],
        &[Direction::ToAgent],
        &Direction::BOTH,
    ] {
        assert_eq!(
            Direction::BOTH.map(|direction| connection.bytes_forwarded(direction)),
            [passed; 2]
        );
        connection.black_hole(directions);
        socket.write_all(b"hello").unwrap();
        socket
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        let error = uninterrupted(|| socket.read(&mut [0; 8])).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::WouldBlock), "{error}");
        for direction in directions {
            assert_eq!(
                connection.bytes_forwarded(*direction),
                passed,
                "{direction:?}"
            );
        }
        connection.heal();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.read_exact(&mut [0; 5]).unwrap();
        passed += 5;
    }
    relay.black_hole(&Direction::BOTH);
    let mut late = TcpStream::connect(relay.address()).unwrap();
    late.write_all(b"later").unwrap();
    assert_holds(
        "a new connection is black-holed too",
        Duration::from_millis(100),
        || {
            relay.connections().iter().all(|connection| {
                connection.number() == 1 || connection.bytes_forwarded(Direction::ToGateway) == 0
            })
        },
    );
    relay.heal();
    late.set_read_timeout(Some(TIMEOUT)).unwrap();
    late.read_exact(&mut [0; 5]).unwrap();
}

#[test]
fn fault_on_one_connection_leaves_others_intact() {
    let (relay, mut first, connection) = open_echo_session();
    let (mut second, _) = caller::open_echo(relay.address()).unwrap();
    assert_eq!(
        relay
            .connections()
            .iter()
            .map(RelayConnection::number)
            .collect::<Vec<_>>(),
        [1, 2]
    );
    connection.black_hole(&Direction::BOTH);
    caller::round_trip(&mut second, b"undisturbed").unwrap();
    connection.cut(CloseMode::Reset);
    assert_eq!(
        uninterrupted(|| first.read(&mut [0])).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    caller::round_trip(&mut second, b"undisturbed").unwrap();
    relay.cut(CloseMode::Fin);
    assert_eq!(uninterrupted(|| second.read(&mut [0])).unwrap(), 0);
}

#[test]
fn refuses_then_accepts_again_on_same_port() {
    let (relay, mut socket, _) = open_echo_session();
    for _ in 0..3 {
        relay.refuse_connections();
        eventually("connections are refused", TIMEOUT, || {
            let refused = TcpStream::connect(relay.address()).err()?;
            (refused.kind() == ErrorKind::ConnectionRefused).then_some(())
        });
        caller::round_trip(&mut socket, b"what is up stays").unwrap();
        relay.heal();
        caller::open_echo(relay.address()).unwrap();
    }
}

#[test]
fn unreachable_upstream_resets_client() {
    let relay = Relay::start(target::refusing());
    let mut socket = TcpStream::connect(relay.address()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(
        uninterrupted(|| socket.read(&mut [0])).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    assert!(relay.connections().is_empty());
}

#[test]
fn delay_adds_latency_without_limiting_throughput() {
    let (relay, mut socket, _) = open_echo_session();
    relay.set_delay(Duration::from_millis(50));
    let start = Instant::now();
    caller::round_trip(&mut socket, b"far").unwrap();
    let elapsed = start.elapsed();
    assert!(
        elapsed >= Duration::from_millis(100) && elapsed < TIMEOUT,
        "{elapsed:?}"
    );
    let start = Instant::now();
    let bytes = caller::pattern(1 << 20);
    let mut writer = socket.try_clone().unwrap();
    let sending = thread::spawn({
        let bytes = bytes.clone();
        move || {
            writer
                .write_all(&bytes)
                .and_then(|()| writer.shutdown(Shutdown::Write))
        }
    });
    let mut received = Vec::new();
    socket.read_to_end(&mut received).unwrap();
    sending.join().unwrap().unwrap();
    assert_eq!(received, bytes);
    assert!(
        start.elapsed() < TIMEOUT,
        "chunks are pipelined: {:?}",
        start.elapsed()
    );
}

#[test]
fn cutter_resets_connections_mid_transfer() {
    let target = load::BulkTarget::start(u64::MAX);
    let relay = Relay::start(target.address);
    let cutter = relay.cut_every(Duration::from_millis(20), CutScope::All, 3);
    let sizes = load::TransferSizes {
        up: 1 << 30,
        down: 1 << 30,
    };
    eventually("ten have been cut, some of them midway", TIMEOUT, || {
        // Sessions may fail in any way except by wrong bytes.
        let seed = relay.accepted() as u64;
        let running = load::BulkLoad::start(
            relay.address(),
            [load::BulkSession {
                seed,
                sizes,
                rate: u64::MAX,
            }],
        );
        let failures = running.finish(&target);
        assert!(
            !failures.is_empty() && !failures.concat().contains("data mismatch"),
            "{failures:?}"
        );
        (cutter.cuts() >= 10 && cutter.mid_transfer_cuts() > 0).then_some(())
    });
    assert!(cutter.stop() >= 10);
}

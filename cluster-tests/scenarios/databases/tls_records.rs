//! The gateway frames TLS as a PostgreSQL server does, because libpq depends on that.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread,
};

use warren_testkit::ports;

use super::postgres::{PASSWORD, PostgresFixture, stdout_or_stderr};

/// 8 KiB of data, its content type and the AEAD tag (RFC 8446, section 5.2).
const MAX_RECORD_LEN: usize = 8_192 + 1 + 16;

#[test]
#[ignore = "needs PostgreSQL"]
fn records_are_no_longer_than_those_of_a_postgres_server() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let tap = TcpListener::bind(ports::reserve()).unwrap();
    let sql = "SELECT repeat('x', 1000000)";
    let mut psql = fixture.psql_at(tap.local_addr().unwrap(), &fixture.token, "", sql);

    let gateway = TcpStream::connect(fixture.address).unwrap();
    let relay = thread::spawn(move || longest_record(&tap.accept().unwrap().0, &gateway));
    let output = stdout_or_stderr(&psql.output().unwrap()).unwrap();

    assert_eq!(output.len(), 1_000_000);
    assert_eq!(relay.join().unwrap(), MAX_RECORD_LEN);
}

/// Relays one connection, and returns the length of the gateway's longest record.
fn longest_record(mut client: &TcpStream, mut gateway: &TcpStream) -> usize {
    thread::scope(|threads| {
        threads.spawn(move || {
            drop(io::copy(&mut client, &mut gateway));
            drop(gateway.shutdown(Shutdown::Write));
        });

        // The answer to `SSLRequest` is one byte.
        io::copy(&mut gateway.take(1), &mut client).unwrap();

        let mut longest = 0;
        let mut header = [0; 5];
        while gateway.read_exact(&mut header).is_ok() && client.write_all(&header).is_ok() {
            let len = u16::from_be_bytes([header[3], header[4]]);
            longest = longest.max(len.into());
            drop(io::copy(&mut gateway.take(len.into()), &mut client));
        }
        longest
    })
}

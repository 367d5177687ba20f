//! Tests of the PostgreSQL codec and login exchanges.

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::*;
use crate::rejection::{Rejection, RejectionKind};

fn packet(code: u32, rest: &[u8]) -> Vec<u8> {
    let length = u32::try_from(rest.len() + 8).unwrap();
    [&length.to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
}

#[test]
fn a_startup_reads_back_what_it_shows() {
    let wish = packet(3 << 16 | 2, b"user\0ann\0database\0shop\0_pq_.x\0\0\0");
    let First::Startup(mut startup) = First::parse(&wish).unwrap() else {
        panic!("expected a startup message")
    };
    assert_eq!(
        (startup.get("user"), startup.get("_pq_.x"), startup.get("other")),
        (Some("ann"), Some(""), None)
    );
    assert_eq!(startup.to_packet(), Bytes::from(wish), "version, order and unknown options are preserved");
    startup.set("user", "app\0database\0postgres");
    assert_eq!((startup.get("user"), startup.get("database")), (Some("app"), Some("shop")));
}

#[test]
fn first_packets_are_told_apart() {
    assert_eq!(First::parse(&packet(80_877_103, b"")), Ok(First::Tls));
    assert_eq!(First::parse(&packet(80_877_104, b"")), Ok(First::Gss));
    let cancel = packet(80_877_102, &[1; 8]);
    assert_eq!(First::parse(&cancel), Ok(First::Cancel(cancel.clone().into())));
    assert_eq!(First::parse(&packet(80_877_102, &[1; 300])), Err(StartupError::Malformed));
    assert_eq!(First::parse(&packet(2 << 16, b"\0")), Err(StartupError::Version(2 << 16)));
    assert_eq!(First::parse(b"GET / HTTP/1.1\r\n"), Err(StartupError::Foreign));
    for broken in
        [&b"user"[..], b"user\0ann\0", b"user\0\0", b"a\0b\0\0c\0d\0\0", b"user\0a\0user\0b\0\0", b""]
    {
        assert_eq!(First::parse(&packet(3 << 16, broken)), Err(StartupError::Malformed), "{broken:?}");
    }
}

#[tokio::test]
async fn a_first_packet_is_read_and_nothing_behind_it() {
    let (mut near, mut far) = duplex(64);
    near.write_all(&[&packet(80_877_103, b"")[..], b"next"].concat()).await.unwrap();
    assert_eq!(read_first(&mut far).await.unwrap(), First::Tls);
    let mut rest = [0; 4];
    far.read_exact(&mut rest).await.unwrap();
    assert_eq!(&rest, b"next");
    near.write_all(&[0xff; 4]).await.unwrap();
    assert!(matches!(read_first(&mut far).await, Err(FrontError::Startup(StartupError::Foreign))));
}

#[tokio::test]
async fn a_token_is_asked_for_as_a_password() {
    let ask = async |answer: &'static [u8]| {
        let (mut near, mut far) = duplex(256);
        let client = async {
            let mut asked = [0; 9];
            near.read_exact(&mut asked).await.unwrap();
            assert_eq!(asked, [b'R', 0, 0, 0, 8, 0, 0, 0, 3]);
            near.write_all(answer).await.unwrap();
            drop(near);
        };
        tokio::join!(ask_token(&mut far), client).0
    };
    assert_eq!(ask(b"p\0\0\0\x0awrn_a\0").await.unwrap().as_deref(), Some("wrn_a"));
    assert_eq!(ask(b"").await.unwrap(), None, "the client disconnects to prompt for a password");
    assert!(matches!(ask(b"Q\0\0\0\x05\0").await, Err(FrontError::NoPassword)));
    assert!(ask(b"p\x7f\xff\xff\xff").await.is_err());
}

#[test]
fn a_refusal_is_an_error_of_the_server_kind() {
    let rejection = Rejection::new(RejectionKind::InvalidToken, "token is not\0 known");
    let told = error::encode_rejection(&Rejection { detail: "session 7".into(), ..rejection });
    assert_eq!(told[0], b'E');
    assert_eq!(&told[5..], b"SFATAL\0VFATAL\0C28P01\0Mtoken is not known\0Dsession 7\0\0");
}

#[test]
fn startup_parameters_are_limited_in_number() {
    let parse = |count: usize| {
        let parameters: Vec<_> = (0..count).map(|number| format!("p{number}\0\0")).collect();
        First::parse(&packet(3 << 16, (parameters.concat() + "\0").as_bytes()))
    };
    assert!(parse(128).is_ok());
    assert_eq!(parse(129), Err(StartupError::Malformed));
}

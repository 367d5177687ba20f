//! Tests the record layer against rustls, and against a peer that encrypts arbitrary records.

use std::io::IoSlice;

use proptest::{collection::vec, prelude::*};
use rustls::{CipherSuite, client::UnbufferedClientConnection, server::UnbufferedServerConnection};

use super::*;
use crate::tls::stream::{
    library::drive,
    plain::Plain,
    records::Records,
    tests::{configs_of, pattern},
};

const SUITES: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS13_AES_256_GCM_SHA384,
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
];

struct End {
    records: Records,
    incoming: BytesMut,
    plain: Plain,
    outgoing: Outgoing,
}

impl End {
    fn new(records: Records) -> Self {
        Self { records, incoming: BytesMut::new(), plain: Plain::default(), outgoing: Outgoing::default() }
    }

    fn sent(&mut self) -> Vec<u8> {
        let sent = self.outgoing.bytes().to_vec();
        self.outgoing.sent(sent.len());
        sent
    }

    fn say(&mut self, plain: &[u8]) -> Vec<u8> {
        let slices = [IoSlice::new(plain)];
        self.records
            .encipher(&slices, false, &mut self.incoming, &mut self.plain, &mut self.outgoing)
            .unwrap();
        self.sent()
    }

    fn hear(&mut self, bytes: &[u8]) -> Result<Step, Error> {
        self.incoming.extend_from_slice(bytes);
        let step = self.records.decipher(&mut self.incoming, None, &mut self.plain, &mut self.outgoing);
        step.map_err(|error| error.downcast().unwrap())
    }

    fn heard(&mut self) -> Vec<u8> {
        let mut pieces = Vec::new();
        self.plain.move_to(&mut pieces);
        pieces.concat()
    }

    fn direct(&mut self) -> &mut Direct {
        if self.records.state().is_some() {
            self.records.take_keys().unwrap();
        }
        let Records::Direct(direct) = &mut self.records else { panic!("key extraction failed") };
        direct
    }

    fn seal(&mut self, records: &[(u8, &[u8])]) -> Vec<u8> {
        let mut outgoing = Outgoing::default();
        for (kind, plain) in records {
            self.direct().sending.seal((*kind).into(), plain, &mut outgoing).unwrap();
        }
        outgoing.bytes().to_vec()
    }
}

/// Returns a client and a server after their handshake. The server's session tickets are still unsent.
fn pair(suite: CipherSuite) -> (End, End) {
    let (server, client) = configs_of(suite);
    let client = UnbufferedClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
    let mut client = End::new(Records::Client(client.into()));
    let mut server = End::new(Records::Server(UnbufferedServerConnection::new(server).unwrap().into()));
    for _ in 0..2 {
        client.hear(&server.sent()).unwrap();
        server.hear(&client.sent()).unwrap();
    }
    (client, server)
}

fn carry(from: &mut End, to: &mut End, length: usize) {
    let plain = pattern(length);
    for piece in from.say(&plain).chunks(if length < 100 { 1 } else { 7_001 }) {
        assert_eq!(to.hear(piece), Ok(Step::Open));
    }
    assert_eq!(to.heard(), plain);
}

#[test]
fn speaks_with_rustls_in_each_cipher_and_role() {
    for (suite, is_client) in SUITES.into_iter().flat_map(|suite| [(suite, true), (suite, false)]) {
        let (client, server) = pair(suite);
        assert!(!server.outgoing.is_empty(), "tickets arrive after key extraction");
        let (mut own, mut peer) = if is_client { (client, server) } else { (server, client) };
        own.direct();
        for length in [1, 15, 16, 17, RECORD - 1, RECORD, RECORD + 1, 100_000] {
            carry(&mut own, &mut peer, length);
            carry(&mut peer, &mut own, length);
        }
        peer.records.close(&mut peer.incoming, &mut peer.plain, &mut peer.outgoing).unwrap();
        assert_eq!(own.hear(&peer.sent()), Ok(Step::Ended));
        own.records.close(&mut own.incoming, &mut own.plain, &mut own.outgoing).unwrap();
        assert_eq!(peer.hear(&own.sent()), Ok(Step::Ended));
    }
}

#[test]
fn a_key_is_replaced_when_it_is_used_up_and_when_the_peer_asks() {
    let (mut client, mut server) = pair(SUITES[0]);
    client.direct().renew_at = 3;
    carry(&mut client, &mut server, 5 * RECORD);
    assert_eq!(client.direct().sending.used(), 2);

    let Records::Server(session) = &mut server.records else { panic!("expected a rustls connection") };
    let sink = Sink { out: None, spare: &mut server.plain };
    drive(&mut **session, &mut server.incoming, sink, &mut server.outgoing, |traffic, _| {
        traffic.refresh_traffic_keys().map_err(std::io::Error::other)
    })
    .unwrap();
    carry(&mut server, &mut client, 10);
    assert!(client.outgoing.is_empty(), "the KeyUpdate reply waits for data");
    carry(&mut client, &mut server, 10);
    assert_eq!((client.direct().sending.used(), client.direct().receiving.used()), (1, 1));
}

#[test]
fn plaintext_stays_where_its_record_was_read() {
    let (mut client, mut server) = pair(SUITES[0]);
    server.direct();
    server.incoming.extend_from_slice(&client.say(&pattern(2 * RECORD)));
    let read = server.incoming.as_ptr_range();
    server.hear(&[]).unwrap();
    let mut pieces = Vec::new();
    server.plain.move_to(&mut pieces);
    assert_eq!(pieces.iter().filter(|piece| read.contains(&piece.as_ptr())).count(), 2);
}

#[test]
fn a_record_with_any_byte_changed_gives_nothing_and_ends_the_connection() {
    for at in 0..5 + 3 + 1 + 16 {
        let (mut client, mut server) = pair(SUITES[0]);
        server.direct();
        let mut records = [client.say(b"abc"), client.say(&pattern(1_000))].concat();
        records[at] ^= 1;
        let error = server.hear(&records).unwrap_err();
        assert_eq!(server.hear(&client.say(b"later")), Err(error.clone()));
        assert_eq!(server.direct().encipher(b"x", &mut Outgoing::default()), Err(error));
        assert_eq!(server.heard(), b"");
        assert!(matches!(client.hear(&server.sent()), Err(Error::AlertReceived(_))), "byte {at}");
    }
}

#[test]
fn a_record_is_taken_once_and_in_its_turn() {
    for (order, heard) in [([0, 0], &b"a"[..]), ([1, 0], b"")] {
        let (mut client, mut server) = pair(SUITES[0]);
        server.direct();
        let records = [client.say(b"a"), client.say(b"b")];
        assert_eq!(server.hear(&order.map(|at| &records[at][..]).concat()), Err(Error::DecryptError));
        assert_eq!(server.heard(), heard);
    }
}

#[test]
fn padding_is_removed_and_nothing_counts_after_the_end() {
    let (mut client, mut server) = pair(SUITES[0]);
    server.direct();
    let records =
        client.seal(&[(0, b"a\0\x17\0\0"), (23, b""), (21, &[1, 90]), (21, &[1, 0]), (23, b"late")]);
    assert_eq!((server.hear(&records), server.heard()), (Ok(Step::Ended), b"a\0".to_vec()));
}

#[test]
fn what_the_protocol_forbids_is_an_error() {
    let refused = |records: &[(u8, &[u8])], error: Error| {
        let (mut client, mut server) = pair(SUITES[0]);
        server.direct();
        assert_eq!((server.hear(&client.seal(records)), server.heard()), (Err(error), Vec::new()));
    };
    refused(&[(0, &[0; 9])], PeerMisbehaved::IllegalTlsInnerPlaintext.into());
    refused(&[(23, &[1; RECORD + 1])], Error::PeerSentOversizedRecord);
    refused(&[(23, &[1; RECORD + 300])], Error::PeerSentOversizedRecord);
    refused(&[(23, &[][..]); EMPTY_MAX as usize + 1], PeerMisbehaved::TooManyEmptyFragments.into());
    refused(&[(20, &[1])], unexpected(ContentType::ChangeCipherSpec));
    refused(&[(21, &[2, 40])], Error::AlertReceived(AlertDescription::HandshakeFailure));
    refused(&[(21, &[3, 0])], Error::AlertReceived(AlertDescription::CloseNotify));
    refused(&[(21, &[1])], InvalidMessage::MissingData("Alert").into());
    refused(&[(22, &[])], unexpected(ContentType::Handshake));
    // Only servers send tickets.
    refused(&[(22, &[4, 0, 0, 0])], unexpected(ContentType::Handshake));
    refused(&[(22, &[4, 1, 0, 0])], InvalidMessage::HandshakePayloadTooLarge.into());
    refused(&[(22, &[24, 0]), (22, &[0, 1, 2])], InvalidMessage::InvalidKeyUpdate.into());
    refused(&[(22, &[24, 0, 0, 1, 0, 24])], PeerMisbehaved::KeyEpochWithPendingFragment.into());
    refused(&[(22, &[24]), (23, b"a")], PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
}

/// A record's type and content: usually data, otherwise bytes that are meaningful in alerts and handshake
/// messages.
fn any_record() -> impl Strategy<Value = (u8, Vec<u8>)> {
    let telling = || prop::sample::select(vec![0_u8, 0, 0, 1, 2, 4, 21, 22, 23, 24, 90]);
    prop_oneof![4 => (Just(23), vec(any::<u8>(), 0..40)), 1 => (telling(), vec(telling(), 0..9))]
}

proptest! {
    /// `PROPTEST_CASES` sets the number of generated peers.
    #[test]
    fn a_peer_with_the_key_gets_no_byte_through_that_it_has_not_sealed_as_data(
        records in vec(any_record(), 1..20),
        cut in 1..200_usize,
        is_client: bool,
    ) {
        let (mut client, mut server) = pair(SUITES[0]);
        client.hear(&server.sent()).unwrap();
        let (mut own, mut peer) = if is_client { (client, server) } else { (server, client) };
        own.direct();
        let (mut state, mut is_honest) = (Ok(Step::Open), true);
        for (kind, content) in records {
            let before = state.clone();
            peer.seal(&[(kind, &content)]).chunks(cut).for_each(|piece| state = own.hear(piece));
            let mut inner = [content, vec![kind]].concat();
            while inner.pop_if(|byte| *byte == 0).is_some() {}
            let is_data = inner.pop() == Some(23);
            is_honest &= is_data;
            prop_assert!(before == Ok(Step::Open) || state == before, "a close or an error is final");
            prop_assert!(!is_honest || state == Ok(Step::Open));
            prop_assert_eq!(own.heard(), if is_data && state == Ok(Step::Open) { inner } else { Vec::new() });
        }
    }
}

//! Tests the record layer against rustls, and against a peer that encrypts arbitrary records.

use std::io::IoSlice;

use proptest::{collection::vec, prelude::*};
use rustls::{CipherSuite, client::UnbufferedClientConnection, server::UnbufferedServerConnection};

use super::*;
use crate::tls::stream::{
    plaintext::PlaintextQueue,
    record_codec::RecordCodec,
    rustls_records::drive,
    tests::{configs_for_suite, pattern},
};

const SUITES: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS13_AES_256_GCM_SHA384,
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
];

struct TestEndpoint {
    records: RecordCodec,
    incoming: BytesMut,
    plain: PlaintextQueue,
    outgoing: CiphertextBuffer,
}

impl TestEndpoint {
    fn new(records: RecordCodec) -> Self {
        Self {
            records,
            incoming: BytesMut::new(),
            plain: PlaintextQueue::default(),
            outgoing: CiphertextBuffer::default(),
        }
    }

    fn take_ciphertext(&mut self) -> Vec<u8> {
        let sent = self.outgoing.bytes().to_vec();
        self.outgoing.mark_sent(sent.len());
        sent
    }

    fn encrypt(&mut self, plain: &[u8]) -> Vec<u8> {
        let slices = [IoSlice::new(plain)];
        self.records
            .encrypt(&slices, false, &mut self.incoming, &mut self.plain, &mut self.outgoing)
            .unwrap();
        self.take_ciphertext()
    }

    fn decrypt(&mut self, bytes: &[u8]) -> Result<TlsProgress, Error> {
        self.incoming.extend_from_slice(bytes);
        let step = self.records.decrypt(&mut self.incoming, None, &mut self.plain, &mut self.outgoing);
        step.map_err(|error| error.downcast().unwrap())
    }

    fn take_plaintext(&mut self) -> Vec<u8> {
        let mut chunks = Vec::new();
        self.plain.move_to(&mut chunks);
        chunks.concat()
    }

    fn record_layer(&mut self) -> &mut RecordLayer {
        if self.records.rustls_state().is_some() {
            self.records.switch_to_own_record_layer().unwrap();
        }
        let RecordCodec::Own(direct) = &mut self.records else { panic!("key extraction failed") };
        direct
    }

    fn seal(&mut self, records: &[(u8, &[u8])]) -> Vec<u8> {
        let mut outgoing = CiphertextBuffer::default();
        for (kind, plain) in records {
            self.record_layer().send_key.seal((*kind).into(), plain, &mut outgoing).unwrap();
        }
        outgoing.bytes().to_vec()
    }
}

/// Returns a client and a server after their handshake. The server's session tickets are still unsent.
fn connected_pair(suite: CipherSuite) -> (TestEndpoint, TestEndpoint) {
    let (server, client) = configs_for_suite(suite);
    let client = UnbufferedClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
    let mut client = TestEndpoint::new(RecordCodec::Client(client.into()));
    let mut server =
        TestEndpoint::new(RecordCodec::Server(UnbufferedServerConnection::new(server).unwrap().into()));
    for _ in 0..2 {
        client.decrypt(&server.take_ciphertext()).unwrap();
        server.decrypt(&client.take_ciphertext()).unwrap();
    }
    (client, server)
}

fn assert_transfer(from: &mut TestEndpoint, to: &mut TestEndpoint, length: usize) {
    let plain = pattern(length);
    for chunk in from.encrypt(&plain).chunks(if length < 100 { 1 } else { 7_001 }) {
        assert_eq!(to.decrypt(chunk), Ok(TlsProgress::Open));
    }
    assert_eq!(to.take_plaintext(), plain);
}

#[test]
fn interoperates_with_rustls_for_each_cipher_and_role() {
    for (suite, is_client) in SUITES.into_iter().flat_map(|suite| [(suite, true), (suite, false)]) {
        let (client, server) = connected_pair(suite);
        assert!(!server.outgoing.is_empty(), "tickets arrive after key extraction");
        let (mut own, mut peer) = if is_client { (client, server) } else { (server, client) };
        own.record_layer();
        for length in
            [1, 15, 16, 17, MAX_PLAINTEXT_LEN - 1, MAX_PLAINTEXT_LEN, MAX_PLAINTEXT_LEN + 1, 100_000]
        {
            assert_transfer(&mut own, &mut peer, length);
            assert_transfer(&mut peer, &mut own, length);
        }
        peer.records.close(&mut peer.incoming, &mut peer.plain, &mut peer.outgoing).unwrap();
        assert_eq!(own.decrypt(&peer.take_ciphertext()), Ok(TlsProgress::Closed));
        own.records.close(&mut own.incoming, &mut own.plain, &mut own.outgoing).unwrap();
        assert_eq!(peer.decrypt(&own.take_ciphertext()), Ok(TlsProgress::Closed));
    }
}

#[test]
fn key_is_updated_at_limit_and_on_peer_request() {
    let (mut client, mut server) = connected_pair(SUITES[0]);
    client.record_layer().key_update_at = 3;
    assert_transfer(&mut client, &mut server, 5 * MAX_PLAINTEXT_LEN);
    assert_eq!(client.record_layer().send_key.record_count(), 2);

    let RecordCodec::Server(session) = &mut server.records else { panic!("expected a rustls connection") };
    let sink = PlaintextSink { out: None, overflow: &mut server.plain };
    drive(&mut **session, &mut server.incoming, sink, &mut server.outgoing, |traffic, _| {
        traffic.refresh_traffic_keys().map_err(std::io::Error::other)
    })
    .unwrap();
    assert_transfer(&mut server, &mut client, 10);
    assert!(client.outgoing.is_empty(), "the KeyUpdate reply waits for data");
    assert_transfer(&mut client, &mut server, 10);
    assert_eq!(
        (client.record_layer().send_key.record_count(), client.record_layer().receive_key.record_count()),
        (1, 1)
    );
}

#[test]
fn records_are_decrypted_in_place() {
    let (mut client, mut server) = connected_pair(SUITES[0]);
    server.record_layer();
    server.incoming.extend_from_slice(&client.encrypt(&pattern(2 * MAX_PLAINTEXT_LEN)));
    let read = server.incoming.as_ptr_range();
    server.decrypt(&[]).unwrap();
    let mut chunks = Vec::new();
    server.plain.move_to(&mut chunks);
    assert_eq!(chunks.iter().filter(|chunk| read.contains(&chunk.as_ptr())).count(), 2);
}

#[test]
fn tampered_record_fails_the_connection() {
    for at in 0..5 + 3 + 1 + 16 {
        let (mut client, mut server) = connected_pair(SUITES[0]);
        server.record_layer();
        let mut records = [client.encrypt(b"abc"), client.encrypt(&pattern(1_000))].concat();
        records[at] ^= 1;
        let error = server.decrypt(&records).unwrap_err();
        assert_eq!(server.decrypt(&client.encrypt(b"later")), Err(error.clone()));
        assert_eq!(server.record_layer().encrypt(b"x", &mut CiphertextBuffer::default()), Err(error));
        assert_eq!(server.take_plaintext(), b"");
        assert!(
            matches!(client.decrypt(&server.take_ciphertext()), Err(Error::AlertReceived(_))),
            "byte {at}"
        );
    }
}

#[test]
fn replayed_or_reordered_record_is_rejected() {
    for (order, plaintext) in [([0, 0], &b"a"[..]), ([1, 0], b"")] {
        let (mut client, mut server) = connected_pair(SUITES[0]);
        server.record_layer();
        let records = [client.encrypt(b"a"), client.encrypt(b"b")];
        assert_eq!(server.decrypt(&order.map(|at| &records[at][..]).concat()), Err(Error::DecryptError));
        assert_eq!(server.take_plaintext(), plaintext);
    }
}

#[test]
fn padding_and_records_after_close_notify_are_dropped() {
    let (mut client, mut server) = connected_pair(SUITES[0]);
    server.record_layer();
    let records =
        client.seal(&[(0, b"a\0\x17\0\0"), (23, b""), (21, &[1, 90]), (21, &[1, 0]), (23, b"late")]);
    assert_eq!(
        (server.decrypt(&records), server.take_plaintext()),
        (Ok(TlsProgress::Closed), b"a\0".to_vec())
    );
}

#[test]
fn protocol_violations_are_rejected() {
    let assert_rejected = |records: &[(u8, &[u8])], error: Error| {
        let (mut client, mut server) = connected_pair(SUITES[0]);
        server.record_layer();
        assert_eq!(
            (server.decrypt(&client.seal(records)), server.take_plaintext()),
            (Err(error), Vec::new())
        );
    };
    assert_rejected(&[(0, &[0; 9])], PeerMisbehaved::IllegalTlsInnerPlaintext.into());
    assert_rejected(&[(23, &[1; MAX_PLAINTEXT_LEN + 1])], Error::PeerSentOversizedRecord);
    assert_rejected(&[(23, &[1; MAX_PLAINTEXT_LEN + 300])], Error::PeerSentOversizedRecord);
    assert_rejected(
        &[(23, &[][..]); MAX_EMPTY_RECORDS as usize + 1],
        PeerMisbehaved::TooManyEmptyFragments.into(),
    );
    assert_rejected(&[(20, &[1])], unexpected_record(ContentType::ChangeCipherSpec));
    assert_rejected(&[(21, &[2, 40])], Error::AlertReceived(AlertDescription::HandshakeFailure));
    assert_rejected(&[(21, &[3, 0])], Error::AlertReceived(AlertDescription::CloseNotify));
    assert_rejected(&[(21, &[1])], InvalidMessage::MissingData("Alert").into());
    assert_rejected(&[(22, &[])], unexpected_record(ContentType::Handshake));
    // Only servers send tickets.
    assert_rejected(&[(22, &[4, 0, 0, 0])], unexpected_record(ContentType::Handshake));
    assert_rejected(&[(22, &[4, 1, 0, 0])], InvalidMessage::HandshakePayloadTooLarge.into());
    assert_rejected(&[(22, &[24, 0]), (22, &[0, 1, 2])], InvalidMessage::InvalidKeyUpdate.into());
    assert_rejected(&[(22, &[24, 0, 0, 1, 0, 24])], PeerMisbehaved::KeyEpochWithPendingFragment.into());
    assert_rejected(
        &[(22, &[24]), (23, b"a")],
        PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into(),
    );
}

/// A record's type and content: usually data, otherwise bytes that are meaningful in alerts and handshake
/// messages.
fn any_record() -> impl Strategy<Value = (u8, Vec<u8>)> {
    let special_byte = || prop::sample::select(vec![0_u8, 0, 0, 1, 2, 4, 21, 22, 23, 24, 90]);
    prop_oneof![4 => (Just(23), vec(any::<u8>(), 0..40)), 1 => (special_byte(), vec(special_byte(), 0..9))]
}

proptest! {
    /// `PROPTEST_CASES` sets the number of generated peers.
    #[test]
    fn only_application_data_records_yield_plaintext(
        records in vec(any_record(), 1..20),
        chunk_size in 1..200_usize,
        is_client: bool,
    ) {
        let (mut client, mut server) = connected_pair(SUITES[0]);
        client.decrypt(&server.take_ciphertext()).unwrap();
        let (mut own, mut peer) = if is_client { (client, server) } else { (server, client) };
        own.record_layer();
        let (mut state, mut is_honest) = (Ok(TlsProgress::Open), true);
        for (kind, content) in records {
            let before = state.clone();
            peer.seal(&[(kind, &content)]).chunks(chunk_size).for_each(|chunk| state = own.decrypt(chunk));
            let mut inner = [content, vec![kind]].concat();
            while inner.pop_if(|byte| *byte == 0).is_some() {}
            let is_data = inner.pop() == Some(23);
            is_honest &= is_data;
            prop_assert!(before == Ok(TlsProgress::Open) || state == before, "a close or an error is final");
            prop_assert!(!is_honest || state == Ok(TlsProgress::Open));
            prop_assert_eq!(own.take_plaintext(), if is_data && state == Ok(TlsProgress::Open) { inner } else { Vec::new() });
        }
    }
}

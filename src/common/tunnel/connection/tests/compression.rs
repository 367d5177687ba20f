//! Tests of sessions that use compression.

use std::collections::VecDeque;

use super::*;
use crate::{compression::ExpansionLimit, compression::tests::rows, shaper::ShaperPair};

impl TunnelPair {
    /// Opens a session with a preface. The agent has not started compression yet.
    async fn open_with_compression(&self) -> (SessionStream, SessionStream) {
        let request = OpenRequest {
            offers_compression: true,
            preface: 5,
            ..OpenRequest::resource("db")
        };
        let (mut gateway, opened) = self.gateway.open_early(request).await.unwrap();
        gateway.write_all(b"loginearly").await.unwrap();
        let incoming = self.agent.accept().await.unwrap();
        assert_eq!(incoming.read_preface().await.unwrap(), "login");
        let mut agent = incoming.accept();
        let mut early = [0; 5];
        agent.read_exact(&mut early).await.unwrap();
        assert_eq!(&early, b"early");
        opened.await.unwrap();
        (gateway, agent)
    }
}

/// Sends `data` and EOF, and checks that the same arrives.
async fn exchange(stream: SessionStream, data: &[u8]) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut received = Vec::new();
    let write = async { writer.write_all(data).await.and(writer.shutdown().await) };
    tokio::try_join!(write, reader.read_to_end(&mut received)).unwrap();
    assert!(received == data);
}

#[tokio::test(start_paused = true)]
async fn both_directions_are_compressed_only_if_the_agent_starts() {
    for is_started in [true, false] {
        let pair = tunnel_pair(7001);
        let (gateway, agent) = pair.open_with_compression().await;
        if is_started {
            agent.start_compression();
        }
        let meter = gateway.meter();
        let data = rows(4 << 20);
        tokio::join!(exchange(gateway, &data), exchange(agent, &data));
        assert_eq!(meter.received(), data.len() as u64);
        let stats = pair.gateway.stats();
        for wire_len in [stats.bytes_in, stats.bytes_out, meter.compressed() / 2] {
            assert_eq!(wire_len < meter.received() / 3, is_started, "{wire_len}");
        }
        sleep(SECOND).await;
        assert_eq!(pair.budget.held_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn first_read_is_the_data_and_not_a_block() {
    let pair = tunnel_pair(7001);
    let (gateway, agent) = pair.open_with_compression().await;
    agent.start_compression();
    assert!(timeout(SECOND, gateway.peek_first_read()).await.is_err());
    let watched = gateway.watch_first_read();
    agent.send_bytes("220 ready".into()).await.unwrap();
    let is_greeting = |read| matches!(read, FirstRead::Data(data) if data == "220 ready");
    assert!(is_greeting(gateway.peek_first_read().await));
    assert_eq!(gateway.recv_bytes().await.unwrap().unwrap(), "220 ready");
    assert!(is_greeting(watched.await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn bandwidth_limit_counts_compressed_bytes() {
    const RATE: u64 = 100_000;
    let pair = tunnel_pair(1 << 20);
    let (gateway, agent) = pair.open_with_compression().await;
    let limits = ShaperPair::default();
    limits.send.set_rate(Some(RATE));
    let mut agent = agent.with_shapers(ShaperPair::default(), limits);
    agent.start_compression();
    let meter = gateway.meter();
    tokio::spawn(async move { agent.write_all(&rows(8 << 20)).await });
    tokio::spawn(async move { while let Ok(Some(_)) = gateway.recv_bytes().await {} });
    for _ in 0..4 {
        let before = pair.gateway.stats().bytes_in;
        sleep(SECOND).await;
        let rate = pair.gateway.stats().bytes_in - before;
        assert!((RATE * 85 / 100..=RATE).contains(&rate), "{rate}");
    }
    assert!(meter.received() > 4 * RATE * 3, "{meter:?}");
}

#[tokio::test(start_paused = true)]
async fn highly_compressible_data_is_expanded_only_as_it_is_read() {
    let pair = tunnel_pair(1 << 20);
    let (gateway, agent) = pair.open_with_compression().await;
    agent.start_compression();
    agent.send_bytes(vec![0; 32 << 20].into()).await.unwrap();
    sleep(SECOND).await;
    let mut chunks = VecDeque::new();
    gateway.recv_many(200_000, &mut chunks).await.unwrap();
    assert!(chunks.iter().map(Bytes::len).sum::<usize>() <= 200_000);
    assert!(pair.budget.held_bytes() < 100_000);
}

#[tokio::test(start_paused = true)]
async fn corrupt_block_resets_only_its_session() {
    let pair = tunnel_pair(7001);
    // The whole stream counts as the preface here, so the gateway does not encode it.
    let request = OpenRequest {
        offers_compression: true,
        preface: 100,
        ..OpenRequest::resource("db")
    };
    let (mut gateway, _) = pair.gateway.open_early(request).await.unwrap();
    let mut agent = pair.agent.accept().await.unwrap().accept();
    agent.start_compression();
    gateway
        .write_all(b"\0\0\x01ok\x01\0\x03junk")
        .await
        .unwrap();
    let mut received = Vec::new();
    let error = agent.read_to_end(&mut received).await.unwrap_err();
    assert_eq!(received, b"ok");
    assert_eq!(
        error.to_string(),
        "session reset (corrupt_data): invalid compressed data: a block is not a Zstandard frame with a content size"
    );
    let reset = gateway.wait_for_reset().await;
    assert_eq!(reset.reason, ResetReason::CorruptData);
    pair.open().await;
}

#[tokio::test(start_paused = true)]
async fn discarded_input_is_not_expanded() {
    let pair = tunnel_pair(1 << 20);
    let (gateway, agent) = pair.open_with_compression().await;
    agent.start_compression();
    agent.send_bytes(vec![0; 8 << 20].into()).await.unwrap();
    let meter = gateway.meter();
    tokio::join!(gateway.close_gracefully(), agent.close_gracefully());
    assert_eq!(meter.received(), 0);
}

#[tokio::test(start_paused = true)]
async fn response_that_fits_in_the_window_waits_for_its_reader() {
    let pair = tunnel_pair(1 << 20);
    let (mut gateway, mut agent) = pair.open_with_compression().await;
    agent.start_compression();
    agent.write_all(&rows(500_000)).await.unwrap();
    let closing = tokio::spawn(agent.close_after_delivery());
    sleep(100 * SECOND).await;
    let received = gateway.read_to_end(&mut Vec::new()).await;
    assert_eq!(received.unwrap(), 500_000);
    closing.await.unwrap();
}

/// Reads up to `max` bytes at a time until a read is pending. Returns the total.
async fn read_until_pending(stream: &SessionStream, max: usize) -> usize {
    std::future::poll_fn(|cx| {
        let mut len = 0;
        while let Poll::Ready(Ok(Some(data))) = stream.poll_recv_bytes(cx, max) {
            len += data.len();
        }
        Poll::Ready(len)
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn reader_yields_after_a_bounded_number_of_expanded_bytes() {
    const LEN: usize = 8 << 20;
    let pair = tunnel_pair(1 << 20);
    let (mut gateway, agent) = pair.open_with_compression().await;
    agent.start_compression();
    agent.send_bytes(vec![0; LEN].into()).await.unwrap();
    agent.finish();
    sleep(SECOND).await;
    let first = read_until_pending(&gateway, LEN).await;
    assert!((1..=128 << 10).contains(&first), "{first}");
    let rest = gateway.read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(first + rest, LEN);
}

#[tokio::test(start_paused = true)]
async fn reader_yields_after_a_bounded_number_of_tiny_reads() {
    const COUNT: usize = 1_000;
    let pair = tunnel_pair(1 << 20);
    for (gateway, agent) in [pair.open().await, pair.open_with_compression().await] {
        for _ in 0..COUNT {
            agent.send_bytes("x".into()).await.unwrap();
        }
        sleep(SECOND).await;
        let first = read_until_pending(&gateway, 1).await;
        assert!((1..COUNT).contains(&first), "{first}");
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_share_a_limit_on_expanded_bytes() {
    const RATE: u64 = 1 << 20;
    let pair = tunnel_pair(1 << 20);
    let limit = Arc::new(ExpansionLimit::new(RATE));
    let mut meters = Vec::new();
    let mut agents = Vec::new();
    for _ in 0..2 {
        let (gateway, agent) = pair.open_with_compression().await;
        gateway.limit_expansion(limit.clone());
        agent.start_compression();
        agent.send_bytes(vec![0; 8 << 20].into()).await.unwrap();
        meters.push(gateway.meter());
        agents.push(agent);
        tokio::spawn(async move { while let Ok(Some(_)) = gateway.recv_bytes().await {} });
    }
    sleep(4 * SECOND).await;
    let received: u64 = meters.iter().map(|meter| meter.received()).sum();
    assert!((3 * RATE..5 * RATE).contains(&received), "{received}");
}

#[tokio::test(start_paused = true)]
async fn sessions_that_share_a_limit_yield_together_and_an_idle_one_blocks_none() {
    const LEN: usize = 256 << 10;
    let pair = tunnel_pair(1 << 20);
    let limit = Arc::new(ExpansionLimit::new(u64::MAX));
    let mut sessions = Vec::new();
    for _ in 0..40 {
        let (gateway, agent) = pair.open_with_compression().await;
        gateway.limit_expansion(limit.clone());
        agent.start_compression();
        agent.send_bytes(vec![0; LEN].into()).await.unwrap();
        sessions.push((Arc::new(gateway), agent));
    }
    sleep(SECOND).await;
    let (idle, _agent) = sessions.pop().unwrap();
    read_until_pending(&idle, LEN).await;
    for (gateway, _) in &sessions {
        let gateway = gateway.clone();
        tokio::spawn(async move { while let Ok(Some(_)) = gateway.recv_bytes().await {} });
    }
    let mut received = 0;
    for _ in 0..10_000 {
        tokio::task::yield_now().await;
        let total: u64 = sessions.iter().map(|(it, _)| it.meter().received()).sum();
        // One turn of this task can overlap three rounds, of up to one and a half blocks each.
        assert!(total - received <= 288 << 10, "{}", total - received);
        received = total;
    }
    assert_eq!(received as usize, sessions.len() * LEN);
}

#[tokio::test(start_paused = true)]
async fn slow_parser_of_expanded_bytes_gets_half_of_the_time() {
    let pair = tunnel_pair(1 << 20);
    let (gateway, agent) = pair.open_with_compression().await;
    gateway.limit_expansion(Arc::new(ExpansionLimit::new(u64::MAX)));
    agent.start_compression();
    agent.send_bytes(vec![0; 8 << 20].into()).await.unwrap();
    let meter = gateway.meter();
    tokio::spawn(async move {
        while let Ok(Some(_)) = gateway.recv_bytes().await {
            tokio::time::advance(SECOND / 10).await;
        }
    });
    sleep(4 * SECOND).await;
    let blocks = meter.received() >> 16;
    assert!((15..25).contains(&blocks), "{blocks}");
}

//! The gateway's handling of tunnel protocol violations by an authenticated agent.

use std::time::Duration;

use warren_testkit::{
    Site, caller, eventually, http, target,
    tls::AgentCredentials,
    tunnel::{
        CloseFrame, Hello, RawTunnel, encode_frame, encode_frame_with_length,
        encode_websocket_frame,
    },
};

const TIMEOUT: Duration = Duration::from_secs(15);
const PROTOCOL_ERROR: u8 = 1;
const VERSION_MISMATCH: u8 = 4;
const BOOT: u64 = 0x5EED;

const HELLO: u8 = 1;
const OPEN: u8 = 2;
const DATA: u8 = 4;
const CREDIT: u8 = 5;
const PING: u8 = 8;
const DRAIN: u8 = 10;
/// An unknown frame type that receivers are allowed to skip.
const OPTIONAL_FRAME_TYPE: u8 = 0x80;

/// Returns malformed inputs, each with a substring of the close reason that the gateway must send.
fn malformed_inputs() -> Vec<(Vec<u8>, &'static str)> {
    let frames = [
        (encode_frame(99, 0, b""), "unknown mandatory frame type 99"),
        (
            encode_frame(0, 0, &[0; 64]),
            "unknown mandatory frame type 0",
        ),
        (vec![0xFF; 70_000], "4294967295 bytes"),
        (
            encode_frame_with_length(PING, 0, u32::MAX, b""),
            "4294967295 bytes",
        ),
        (
            encode_frame_with_length(DATA, 1, (64 << 10) + 9, b""),
            "65545 bytes",
        ),
        (encode_frame(PING, 0, &[0; 7]), "is truncated"),
        (encode_frame(PING, 7, &[0; 8]), "session"),
        (encode_frame(DATA, 0, &[0; 16]), "session"),
        (
            vec![PING, 1, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0],
            "flags",
        ),
        (
            encode_frame(DRAIN, 0, &[0, 0, 0, 0, 0, 2, 0xC3, 0x28]),
            "UTF-8",
        ),
        (encode_frame(DATA, 1 << 40, &[0; 16]), "never opened"),
        (encode_frame(CREDIT, 1 << 40, &[0; 12]), "never opened"),
        (encode_frame(OPEN, 1, &[0; 31]), "open"),
        (
            Hello {
                boot_id: BOOT,
                epoch: 1_000,
                slot: 1,
            }
            .encode(),
            "hello",
        ),
    ];
    let mut faults: Vec<_> = frames
        .into_iter()
        .map(|(bytes, expected_detail)| (encode_websocket_frame(2, &bytes), expected_detail))
        .collect();
    faults.extend([
        (encode_websocket_frame(1, b"text"), "opcode 1"),
        (vec![0x82, 0x02, 0, 0], "not masked"),
        (
            vec![0x82, 0xFF, 0, 0, 0, 0, 0, 0x10, 0, 1, 0, 0, 0, 0],
            "1048576 bytes",
        ),
        (vec![0xC2, 0x80, 0, 0, 0, 0], "reserved bits"),
    ]);
    faults
}

#[test(quick)]
fn malformed_frame_closes_only_its_own_tunnel() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    let (mut session, _) = caller::open_echo(echo).unwrap();
    // Enroll an agent in another group, so that the test can open tunnels with its credentials.
    site.run(&["groups", "create", "other"]).assert_success();
    let mut donor_agent = site.start_agent("lent", &site.create_token_for("other", &[]), &[]);
    donor_agent.process.wait_ready();
    donor_agent.process.kill();
    let credentials = AgentCredentials::load(&donor_agent.data_dir());
    let gateway = site.listen_addr();
    let metrics = site.gateway.address("metrics");
    let count = || {
        http::sum_samples(
            &http::metrics(metrics),
            "warren_tunnel_closed_total",
            "protocol_error",
        )
    };

    let mut healthy_tunnel = RawTunnel::connect(
        gateway,
        &credentials,
        Hello {
            boot_id: BOOT,
            epoch: 1,
            slot: 0,
        },
    )
    .unwrap();
    let before = count();
    let faults = malformed_inputs();
    for (number, (bytes, expected_detail)) in (1_u32..).zip(&faults) {
        let hello = Hello {
            boot_id: BOOT,
            epoch: 1 + u64::from(number),
            slot: 1,
        };
        let mut tunnel = RawTunnel::connect(gateway, &credentials, hello).unwrap();
        // The gateway may close the tunnel before it has read everything.
        let _ = tunnel.send_raw(bytes);
        let CloseFrame { reason, detail } = tunnel
            .wait_for_close()
            .unwrap_or_else(|error| panic!("`{expected_detail}` is answered by a close: {error}"));
        assert_eq!(reason, PROTOCOL_ERROR, "{detail}");
        assert!(
            detail.contains(expected_detail),
            "`{expected_detail}` in: {detail}"
        );
        caller::round_trip(&mut session, b"undisturbed").unwrap();
        healthy_tunnel
            .ping(number.into())
            .unwrap_or_else(|error| panic!("the other tunnel, {expected_detail}: {error}"));
    }
    assert_eq!(site.status()["members"][0]["tunnels"], 2);
    caller::open_echo(echo).unwrap();

    // Any other frame before the hello also closes the tunnel.
    let mut no_hello = RawTunnel::upgrade(gateway, &credentials).unwrap();
    no_hello.send(&encode_frame(PING, 0, &[0; 8])).unwrap();
    assert_eq!(no_hello.wait_for_close().unwrap().reason, PROTOCOL_ERROR);

    // Optional frames and trailing fields from a newer version are not errors.
    for extension in [
        encode_frame(OPTIONAL_FRAME_TYPE, 7, &[9; 5000]),
        encode_frame(PING, 0, &[0; 20]),
    ] {
        healthy_tunnel.send(&extension).unwrap();
        healthy_tunnel.ping(1_000).unwrap();
    }
    // The gateway counts a tunnel only once its connection has ended.
    eventually("each fault is counted, and nothing else", TIMEOUT, || {
        (count() - before == faults.len() as f64).then_some(())
    });
    // The first fields of the hello are enough to report an unsupported version.
    let mut newer_version = RawTunnel::upgrade(gateway, &credentials).unwrap();
    newer_version
        .send(&encode_frame(
            HELLO,
            0,
            &[&[0, 2, 0, 3][..], &[0; 8]].concat(),
        ))
        .unwrap();
    let CloseFrame { reason, detail } = newer_version.wait_for_close().unwrap();
    assert_eq!(reason, VERSION_MISMATCH);
    assert_eq!(
        detail,
        "the gateway supports protocol version 1 and the agent supports versions 2 to 3; upgrade the gateway"
    );
}

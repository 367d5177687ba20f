//! Seed scripts for the `tunnel_machine` and `tunnel_peer` targets.

use strum::VariantArray;
use warren_tunnel::frame::FrameType;

use super::Seed;

const GATEWAY: u8 = 0;
const AGENT: u8 = 1;
const DELIVER_ALL: [u8; 1] = [20];

/// Returns the seeds of `tunnel_machine`. The opcodes are defined by that target's `step` method.
pub(crate) fn machine_seeds() -> Vec<Seed> {
    let opened = [&open(0)[..], &DELIVER_ALL, &ACCEPT, &DELIVER_ALL].concat();
    let written = [&opened[..], &write(GATEWAY, 5), &write(AGENT, 4)].concat();
    let finished = [
        &finish(GATEWAY)[..],
        &finish(AGENT),
        &DELIVER_ALL,
        &read(GATEWAY),
        &read(AGENT),
    ]
    .concat();
    let lost = [lose_connection(0, GATEWAY), lose_connection(0, AGENT)].concat();
    let reconnected = [&connect(1)[..], &DELIVER_ALL].concat();
    // The first ping takes 100 ms, and then each window is read at once.
    let round = [
        &write(AGENT, 7)[..],
        &DELIVER_ALL,
        &read(GATEWAY),
        &DELIVER_ALL,
    ]
    .concat();
    let grown = [
        &deliver(0, AGENT, 7)[..],
        &advance_time(2),
        &opened,
        &round.repeat(8),
    ]
    .concat();
    let scripts: Vec<(&str, Vec<u8>)> = vec![
        ("nothing", vec![]),
        ("open-and-answer", opened.clone()),
        (
            "open-and-refuse",
            [&open(0)[..], &DELIVER_ALL, &[3, 7, 0]].concat(),
        ),
        (
            "whole-life",
            [
                &written[..],
                &DELIVER_ALL,
                &finished,
                &release(AGENT),
                &release(GATEWAY),
            ]
            .concat(),
        ),
        (
            "half-close",
            [
                &opened[..],
                &finish(GATEWAY),
                &DELIVER_ALL,
                &write(AGENT, 5),
                &DELIVER_ALL,
            ]
            .concat(),
        ),
        (
            "reset",
            [&written[..], &[30, AGENT, 0], &DELIVER_ALL].concat(),
        ),
        (
            "slow-reader",
            [
                &opened[..],
                &write(GATEWAY, 7),
                &DELIVER_ALL,
                &write(GATEWAY, 7),
                &DELIVER_ALL,
            ]
            .concat(),
        ),
        (
            "two-tunnels",
            [&connect(1)[..], &open(1), &opened, &write(GATEWAY, 5)].concat(),
        ),
        (
            "lost-and-resumed",
            [&written[..], &DELIVER_ALL, &lost, &reconnected].concat(),
        ),
        (
            "lost-in-flight",
            [
                &written[..],
                &deliver(0, AGENT, 4),
                &lost,
                &reconnected,
                &read(AGENT),
            ]
            .concat(),
        ),
        (
            "moved-at-once",
            [&connect(1)[..], &written, &lost, &DELIVER_ALL].concat(),
        ),
        (
            "half-open",
            [
                &connect(1)[..],
                &written,
                &lose_connection(0, AGENT),
                &DELIVER_ALL,
            ]
            .concat(),
        ),
        (
            "open-lost",
            [
                &open(0)[..],
                &write(GATEWAY, 3),
                &lost,
                &reconnected,
                &ACCEPT,
            ]
            .concat(),
        ),
        (
            "answer-lost",
            [&open(0)[..], &DELIVER_ALL, &ACCEPT, &lost, &reconnected].concat(),
        ),
        (
            "fin-lost",
            [
                &opened[..],
                &finish(GATEWAY),
                &deliver(0, AGENT, 1),
                &lost,
                &reconnected,
            ]
            .concat(),
        ),
        (
            "black-hole",
            [
                &connect(1)[..],
                &written,
                &sever_link(0),
                &advance_time(5),
                &DELIVER_ALL,
                &advance_time(5),
                &advance_time(5),
            ]
            .concat(),
        ),
        (
            "grown-and-moved",
            [&grown[..], &lost, &reconnected].concat(),
        ),
        (
            "too-long-without",
            [
                &written[..],
                &lost,
                &advance_time(7),
                &connect(1),
                &DELIVER_ALL,
            ]
            .concat(),
        ),
        (
            "recycled",
            [
                &written[..],
                &connect(1),
                &[29, 0, GATEWAY, 0],
                &DELIVER_ALL,
            ]
            .concat(),
        ),
        (
            "shut-down",
            [&written[..], &[29, 0, AGENT, 2], &DELIVER_ALL].concat(),
        ),
        // The whole window is read while the session has no tunnel.
        (
            "read-while-parked",
            [
                &opened[..],
                &write(GATEWAY, 7),
                &DELIVER_ALL,
                &lost,
                &read(AGENT),
                &reconnected,
            ]
            .concat(),
        ),
        // The session is reset before its resume frame is sent, and then the tunnel closes
        // normally.
        (
            "reset-behind-a-resume",
            [
                &opened[..],
                &lost,
                &connect(1),
                &[30, GATEWAY, 0, 29, 1, GATEWAY, 0],
                &DELIVER_ALL,
            ]
            .concat(),
        ),
    ];
    // Small windows and frames, a queue of several windows, and enough memory.
    let named =
        |(name, script): (&str, Vec<u8>)| (name.to_owned(), [&[0, 0, 1, 0][..], &script].concat());
    scripts.into_iter().map(named).collect()
}

/// Returns the seeds of `tunnel_peer`. The opcodes are defined by that target's `step` method.
pub(crate) fn peer_seeds() -> Vec<Seed> {
    const FIRST: u8 = 0;
    const DRAIN_OUTPUT: u8 = 27;
    let frame = |kind: FrameType| [0, FIRST, FIRST, kind as u8 - FrameType::VARIANTS[0] as u8];
    let mut seeds = Vec::new();
    for (role, name) in [(0, "agent"), (1, "gateway")] {
        let start = [0, 0, 0, role];
        // The agent receives an open, the gateway sends one itself.
        let open = match role {
            0 => [
                &frame(FrameType::Open)[..],
                &[0, 18, FIRST, 0, DRAIN_OUTPUT],
            ]
            .concat(),
            _ => [
                &[16, FIRST, FIRST, 0, DRAIN_OUTPUT][..],
                &frame(FrameType::OpenAck),
                &[0, 0],
            ]
            .concat(),
        };
        let live = [&start[..], &open].concat();
        for kind in FrameType::VARIANTS {
            seeds.push((
                format!("{name}-{}", kind.into_str()),
                [&live[..], &frame(*kind), &[0; 6], &[DRAIN_OUTPUT]].concat(),
            ));
        }
        let data = [
            &frame(FrameType::Data)[..],
            &[0, 2, 20, FIRST, 2, DRAIN_OUTPUT, 22, FIRST, 3, DRAIN_OUTPUT],
        ]
        .concat();
        seeds.push((
            format!("{name}-data-both-ways"),
            [&live[..], &data, &data, &[24, FIRST, DRAIN_OUTPUT]].concat(),
        ));
        let lost = [31, FIRST, 0, 30, 0];
        for kind in [
            FrameType::Resume,
            FrameType::ResumeAck,
            FrameType::ResumeDone,
            FrameType::Abandon,
        ] {
            let resumed = [
                &live[..],
                &data,
                &lost,
                &frame(kind),
                &[0; 6],
                &[DRAIN_OUTPUT],
            ]
            .concat();
            seeds.push((format!("{name}-lost-then-{}", kind.into_str()), resumed));
        }
    }
    seeds
}

const ACCEPT: [u8; 3] = [3, 0, 0];

fn open(link: u8) -> [u8; 3] {
    [0, link, 0]
}

fn write(side: u8, length: u8) -> [u8; 4] {
    [6, length, side, 0]
}

fn read(side: u8) -> [u8; 4] {
    [11, 7, side, 0]
}

fn finish(side: u8) -> [u8; 3] {
    [15, side, 0]
}

fn release(side: u8) -> [u8; 3] {
    [31, side, 0]
}

fn deliver(link: u8, side: u8, length: u8) -> [u8; 4] {
    [17, link, side, length]
}

fn advance_time(time: u8) -> [u8; 2] {
    [22, time]
}

fn sever_link(link: u8) -> [u8; 3] {
    [25, link, 0]
}

fn lose_connection(link: u8, side: u8) -> [u8; 3] {
    [26, link, side]
}

/// Replaces link 1 or 2. The opcode's argument indexes `[1, 2, 0]`, because link 0 exists from the
/// start.
fn connect(link: u8) -> [u8; 3] {
    [27, link - 1, 0]
}

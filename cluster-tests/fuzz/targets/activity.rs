//! The trackers that tell when a database session is between transactions.

use warren_protocols::{
    activity::{Activity, ActivityTracker},
    mysql::{self, MysqlTracker},
    postgres::PostgresTracker,
};

use crate::{Target, input::Input};

/// Input: a read size, then turns. Each has a byte whose lowest bit selects the server, a 16-bit
/// length and data.
pub(super) const POSTGRES: Target = Target {
    name: "postgres_activity",
    check: check_postgres,
    seeds: postgres_seeds,
};
/// Input: the highest byte of the capabilities, then as for [`POSTGRES`].
pub(super) const MYSQL: Target = Target {
    name: "mysql_activity",
    check: check_mysql,
    seeds: mysql_seeds,
};

const MYSQL_OK: &[u8] = &[0, 0, 0, 2, 0, 0, 0];

fn check_postgres(input: &[u8]) -> bool {
    check_turns(Input(input), PostgresTracker::default, b"Q\0\0\0\x05\0")
}

fn check_mysql(input: &[u8]) -> bool {
    let mut input = Input(input);
    let flags = u32::from(input.byte()) << 24;
    check_turns(
        input,
        || MysqlTracker::new(flags, MYSQL_OK),
        &mysql::encode(0, b"\x03DO 1"),
    )
}

/// Returns whether the session ends up idle. `request` must end the idleness of any session.
fn check_turns<T: ActivityTracker>(
    mut input: Input<'_>,
    new_tracker: impl Fn() -> T,
    request: &[u8],
) -> bool {
    let read_size = input.read_size();
    let mut whole = new_tracker();
    let mut split = new_tracker();
    while !input.0.is_empty() {
        let observe = if input.byte() & 1 == 1 {
            T::observe_server
        } else {
            T::observe_client
        };
        let len = input.u16_be();
        let bytes = input.take(len);
        observe(&mut whole, bytes);
        for chunk in bytes.chunks(read_size) {
            observe(&mut split, chunk);
        }
        assert_eq!(whole.activity(), split.activity());
    }
    let activity = whole.activity();
    if activity == Activity::Idle {
        for byte in request {
            whole.observe_client(&[*byte]);
            assert_ne!(whole.activity(), Activity::Idle);
        }
    }
    activity == Activity::Idle
}

/// Encodes turns that alternate between the two sides, starting with the client.
fn encode_turns(turns: &[Vec<u8>]) -> Vec<u8> {
    let mut input = vec![2];
    for (index, bytes) in turns.iter().enumerate() {
        input.push(u8::from(index % 2 == 1));
        input.extend((bytes.len() as u16).to_be_bytes());
        input.extend(bytes);
    }
    input
}

fn postgres_seeds() -> Vec<Vec<u8>> {
    let message = |message_type: u8| match message_type {
        b'Z' => b"Z\0\0\0\x05I".to_vec(),
        b'd' | b'D' => [&[message_type, 0, 0, 0, 44][..], &[7; 40]].concat(),
        _ => vec![message_type, 0, 0, 0, 4],
    };
    let seed = |turns: &str| {
        let turns = turns
            .split(' ')
            .map(|types| types.bytes().flat_map(message).collect());
        encode_turns(&turns.collect::<Vec<_>>())
    };
    [
        " RSKZ Q TDDCZA",
        " RZ PBESBES 12DCZ2EZ",
        " RZ PBES 12G ddcS CZ",
        " RZ Q HddcCZ",
    ]
    .map(seed)
    .into()
}

fn mysql_seeds() -> Vec<Vec<u8>> {
    const QUERY: &[u8] = b"\x03SELECT 1";
    const COLUMN: &[u8] = b"\x03def";
    const EOF: &[u8] = &[0xfe, 0, 0, 2, 0];
    let seed = |flags: u8, turns: &[&[&[u8]]]| {
        let turns = turns.iter().map(|turn| {
            turn.iter()
                .flat_map(|payload| mysql::encode(0, payload))
                .collect()
        });
        [vec![flags], encode_turns(&turns.collect::<Vec<_>>())].concat()
    };
    vec![
        seed(
            0,
            &[
                &[QUERY, QUERY],
                &[&[1], COLUMN, EOF, &[7; 40], EOF, MYSQL_OK],
            ],
        ),
        seed(
            1,
            &[
                &[QUERY],
                &[&[1], COLUMN, &[7; 40], &[0xfe, 0, 0, 2, 0, 0, 0]],
            ],
        ),
        seed(0, &[&[QUERY], &[b"\xfbfile"], &[b"row", b""], &[MYSQL_OK]]),
        seed(
            0,
            &[
                &[b"\x16SELECT 1"],
                &[b"\0\x07\0\0\0\x01\0\0\0\0\0\0", COLUMN, EOF],
                &[b"\x17\x07\0\0\0\x01\x01\0\0\0"],
                &[&[1], COLUMN, &[0xfe, 0, 0, 0x42, 0]],
                &[b"\x1c\x07\0\0\0\x01\0\0\0", QUERY],
                &[&[0; 3], &[0xfe, 0, 0, 0x82, 0], MYSQL_OK],
            ],
        ),
    ]
}

//! Tests of the MySQL tracker, one for each form of response.

use super::*;
use crate::activity::{
    Activity::{Busy, Idle, Job, Streaming, Untracked},
    testing::{Step, assert_steps},
};

const QUERY: &[u8] = b"\x03SELECT 1";
const COLUMN: &[u8] = b"\x03def";
/// A row whose first value is empty starts like an `OK_Packet`.
const ROW: &[u8] = b"\0\0\0\x02\0\0\0";
const ERROR: &[u8] = b"\xff\x28\x04#42000";
/// `SERVER_STATUS_AUTOCOMMIT`.
const AUTO: u16 = 1 << 1;

fn ok(status: u16) -> Vec<u8> {
    [&[0, 0xfc, 1, 1, 0][..], &status.to_le_bytes(), &[0, 0]].concat()
}

fn eof(status: u16) -> Vec<u8> {
    [&[0xfe, 0, 0][..], &status.to_le_bytes()].concat()
}

fn packets(sequence_id: u8, payloads: &[&[u8]]) -> Bytes {
    payloads
        .iter()
        .map(|payload| packet::encode(sequence_id, payload))
        .collect::<Vec<_>>()
        .concat()
        .into()
}

fn client(payloads: &[&[u8]], expected: Activity) -> Step {
    Step::Client(packets(0, payloads), expected)
}

fn server(payloads: &[&[u8]], expected: Activity) -> Step {
    Step::Server(packets(1, payloads), expected)
}

fn query() -> Step {
    client(&[QUERY], Busy)
}

fn logged_in() -> MysqlTracker {
    MysqlTracker::new(0, &ok(AUTO))
}

#[test]
fn session_is_idle_only_between_transactions() {
    assert_eq!(logged_in().activity(), Idle);
    assert_steps(
        logged_in,
        &[
            query(),
            server(&[&ok(AUTO | STATUS_IN_TRANS)], Busy),
            query(),
            server(&[&ok(AUTO)], Idle),
        ],
    );
}

#[test]
fn without_autocommit_a_transaction_lasts_until_its_end() {
    assert_steps(logged_in, &[query(), server(&[&ok(0)], Idle)]);
    assert_steps(
        logged_in,
        &[
            query(),
            server(&[&ok(STATUS_IN_TRANS)], Busy),
            query(),
            server(&[&ok(0)], Idle),
        ],
    );
}

#[test]
fn failed_statement_is_busy_until_the_next_status() {
    let ping = client(&[&[COM_PING]], Busy);
    assert_steps(
        logged_in,
        &[
            query(),
            server(&[ERROR], Busy),
            ping,
            server(&[&ok(AUTO)], Idle),
        ],
    );
}

#[test]
fn every_result_of_every_pipelined_statement_is_awaited() {
    let more = AUTO | STATUS_MORE_RESULTS_EXISTS;
    let progress = b"\xff\xff\xff\x01";
    let response: &[&[u8]] = &[
        &[1],
        COLUMN,
        &eof(more),
        ROW,
        &eof(more),
        &ok(AUTO),
        progress,
        &ok(AUTO),
    ];
    assert_steps(
        logged_in,
        &[client(&[QUERY, QUERY], Busy), server(response, Idle)],
    );
}

#[test]
fn result_ends_with_its_first_terminator_if_eof_is_deprecated() {
    let tracker = || MysqlTracker::new(capability::DEPRECATE_EOF, &ok(AUTO));
    assert_steps(
        tracker,
        &[
            query(),
            server(&[&[1], COLUMN, ROW, b"\xfe\0\0\x02\0\0\0"], Idle),
        ],
    );
}

#[test]
fn prepared_statement_is_busy_while_it_has_long_data_or_a_cursor() {
    let prepared = b"\0\x07\0\0\0\x01\0\x02\0\0\0\0";
    let open = AUTO | STATUS_CURSOR_EXISTS;
    let fetch = || client(&[b"\x1c\x07\0\0\0\x01\0\0\0"], Busy);
    for is_closed_early in [false, true] {
        let mut steps = vec![
            client(&[b"\x16SELECT ?, ?"], Busy),
            server(
                &[prepared, COLUMN, COLUMN, &eof(AUTO), COLUMN, &eof(AUTO)],
                Idle,
            ),
            client(&[b"\x18\x07\0\0\0\0\0data"], Busy),
            client(&[b"\x17\x07\0\0\0\x01\x01\0\0\0"], Busy),
            server(&[&[1], COLUMN, &eof(open)], Busy),
            fetch(),
            server(&[ROW, &eof(open)], Busy),
        ];
        if is_closed_early {
            steps.push(client(&[b"\x19\x07\0\0\0"], Idle));
        } else {
            steps.extend([fetch(), server(&[&eof(AUTO | STATUS_LAST_ROW_SENT)], Idle)]);
        }
        assert_steps(logged_in, &steps);
    }
}

#[test]
fn uploaded_file_is_not_taken_for_commands() {
    let upload = client(&[QUERY, &[COM_QUIT], &[]], Busy);
    assert_steps(
        logged_in,
        &[
            query(),
            server(&[b"\xfbfile"], Busy),
            upload,
            server(&[&ok(AUTO)], Idle),
        ],
    );
}

#[test]
fn continuation_of_a_large_packet_is_not_parsed() {
    let large_query = vec![COM_QUERY; MAX_PACKET_PAYLOAD_LEN];
    let large_row = vec![0xfe; MAX_PACKET_PAYLOAD_LEN];
    let response: &[&[u8]] = &[&[1], COLUMN, &eof(AUTO), &large_row, &eof(AUTO)];
    assert_steps(
        logged_in,
        &[
            client(&[&large_query, &[]], Busy),
            server(response, Busy),
            server(&[&eof(AUTO)], Idle),
        ],
    );
}

#[test]
fn session_that_cannot_be_parsed_is_never_idle_again() {
    for violation in [
        Step::Client(packets(1, &[QUERY]), Untracked),
        client(&[&[COM_BINLOG_DUMP]], Untracked),
        client(&[&[]], Untracked),
        server(&[&ok(AUTO)], Untracked),
    ] {
        let query = client(&[QUERY], Untracked);
        assert_steps(
            logged_in,
            &[violation, query, server(&[&ok(AUTO)], Untracked)],
        );
    }
    assert_eq!(
        MysqlTracker::new(capability::COMPRESS, &ok(AUTO)).activity(),
        Untracked
    );
}

#[test]
fn binlog_dump_streams_only_if_it_has_no_end() {
    const EVENT: &[u8] = b"\0event";
    let by_position = |flags, id| vec![COM_BINLOG_DUMP, 4, 0, 0, 0, flags, 0, id, 0, 0, 0];
    let by_gtid = |flags, id| vec![COM_BINLOG_DUMP_GTID, flags, 0, id, 0, 0, 0];

    for (request, response, expected) in [
        (by_position(0, 7), EVENT, Streaming),
        (by_gtid(4, 7), EVENT, Streaming),
        (by_position(1, 7), EVENT, Job),
        (by_gtid(1, 7), EVENT, Job),
        (by_position(0, 0), EVENT, Job),
        (by_position(0, 7), ERROR, Job),
    ] {
        assert_steps(
            logged_in,
            &[
                client(&[&[COM_REGISTER_SLAVE, 7]], Job),
                server(&[&ok(AUTO)], Job),
                client(&[&request], Job),
                server(&[response], expected),
                client(&[b"\xefacknowledgment"], expected),
            ],
        );
    }
}

#[test]
fn table_locks_and_dumps_are_busy() {
    for (start, after_unlock) in [
        (&b"\x03LOCK TABLES t READ"[..], Idle),
        (b"\x03\0\x01flush tables with read lock", Idle),
        (b"\x03SELECT /*!40001 SQL_NO_CACHE */ * FROM t", Busy),
    ] {
        let steps = [
            client(&[start], Busy),
            server(&[&ok(AUTO)], Busy),
            client(&[b"\x03UNLOCK TABLES"], Busy),
            server(&[&ok(AUTO)], after_unlock),
        ];
        assert_steps(logged_in, &steps);
    }
}

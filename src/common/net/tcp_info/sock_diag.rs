//! One sock_diag(7) request and its reply. The layouts are those of `linux/inet_diag.h` and
//! `linux/tcp.h`.

use std::{
    io::{self, Read},
    net::SocketAddr,
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};

use super::{TcpEndpoints, TcpInfo};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const INET_DIAG_INFO: u16 = 2;
const INET_DIAG_CONG: u16 = 4;
/// The size of `nlmsghdr`.
const HEADER_SIZE: usize = 16;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_SIZE: u32 = 72;
/// The size of `inet_diag_msg`, which the attributes follow.
const MESSAGE_SIZE: usize = 72;
/// The offset of `tcpi_rtt` in `struct tcp_info`.
const RTT_OFFSET: usize = 68;
/// The offset of `tcpi_total_retrans`.
const TOTAL_RETRANS_OFFSET: usize = 100;
/// The offset of `tcpi_data_segs_out`.
const DATA_SEGS_OUT_OFFSET: usize = 156;
/// The offset of `idiag_wqueue` in `inet_diag_msg`.
const WRITE_QUEUE_OFFSET: usize = 60;

pub(super) fn query(endpoints: &TcpEndpoints) -> io::Result<TcpInfo> {
    let protocol = Some(Protocol::from(NETLINK_SOCK_DIAG));
    let mut socket = Socket::new(
        Domain::from(AF_NETLINK),
        Type::DGRAM.nonblocking(),
        protocol,
    )?;
    // The kernel queues its reply before `send` returns.
    socket.send(&encode_request(endpoints))?;
    let mut reply = [0; 2048];
    let length = socket.read(&mut reply)?;
    decode_reply(&reply[..length]).ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn encode_request(TcpEndpoints { local, peer }: &TcpEndpoints) -> Vec<u8> {
    let (family, interface) = match peer {
        SocketAddr::V4(_) => (AF_INET, 0),
        SocketAddr::V6(peer) => (AF_INET6, peer.scope_id()),
    };
    let extensions = (1_u8 << (INET_DIAG_INFO - 1)) | (1_u8 << (INET_DIAG_CONG - 1));
    let sequence_and_port = [0; 8];
    let all_states = [0xff; 4];
    let no_cookie = [0xff; 8];

    let fields: [&[u8]; 12] = [
        &REQUEST_SIZE.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &[family, IPPROTO_TCP, extensions, 0],
        &all_states,
        &local.port().to_be_bytes(),
        &peer.port().to_be_bytes(),
        &padded_ip(local),
        &padded_ip(peer),
        &interface.to_ne_bytes(),
        &no_cookie,
    ];
    fields.concat()
}

fn padded_ip(address: &SocketAddr) -> [u8; 16] {
    match address {
        SocketAddr::V4(address) => (u128::from(address.ip().to_bits()) << 96).to_be_bytes(),
        SocketAddr::V6(address) => address.ip().octets(),
    }
}

fn decode_reply(reply: &[u8]) -> Option<TcpInfo> {
    // The lookup falls back to the listening socket once the connection has closed.
    if u16::from_ne_bytes(field(reply, 4)?) != SOCK_DIAG_BY_FAMILY
        || *reply.get(HEADER_SIZE + 1)? == TCP_LISTEN
    {
        return None;
    }

    let attributes = reply.get(HEADER_SIZE + MESSAGE_SIZE..)?;
    let info = find_attribute(attributes, INET_DIAG_INFO)?;
    let name = find_attribute(attributes, INET_DIAG_CONG)?;

    Some(TcpInfo {
        congestion_control: String::from_utf8_lossy(name)
            .trim_end_matches('\0')
            .to_owned(),
        rtt: Duration::from_micros(u32_at(info, RTT_OFFSET)?.into()),
        segments_retransmitted: u32_at(info, TOTAL_RETRANS_OFFSET)?,
        bytes_queued: u32_at(reply, HEADER_SIZE + WRITE_QUEUE_OFFSET)?,
        segments_sent: u32_at(info, DATA_SEGS_OUT_OFFSET)?,
    })
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    field(bytes, offset).map(u32::from_ne_bytes)
}

fn find_attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

//! Encodes frames, as specified in this crate's `README.md`.

use std::ops::Range;

use bytes::{BufMut, BytesMut};

use super::{
    Frame, FrameType, HEADER_LEN, MAX_CALLER_ADDRESS_LEN, MAX_CALLER_NAME_LEN, MAX_DETAIL_LEN,
    MAX_NAME_LEN, MAX_PUBLIC_ID_LEN, OpenRequest, ResumePoint, codes::SKIPPABLE,
    extension_type_codes,
};

/// Where the header has the length of the payload.
const LENGTH_FIELD: Range<usize> = 4..8;
/// The size of the offset with which a data frame's payload starts.
const DATA_OFFSET_LEN: u32 = 8;

/// Appends one frame to `out`. Overlong text is truncated at a character boundary, so encoding
/// cannot fail.
pub fn encode(frame: &Frame, out: &mut BytesMut) {
    let start = out.len();
    put_header(out, frame.frame_type() as u8, frame.session(), 0);

    match frame {
        Frame::Hello(hello) => {
            out.put_u16(hello.version_min);
            out.put_u16(hello.version_max);
            out.put_u64(hello.gateway_id);
            out.put_u64(hello.features);
            out.put_u64(hello.boot_id);
            out.put_u64(hello.connection_seq);
            out.put_u16(hello.slot);
            out.put_u32(hello.window);
            out.put_u32(hello.max_frame);
            if hello.generation > 0 {
                out.put_u32(hello.generation);
            }
        }
        Frame::Open { request, .. } => put_open(out, request),
        Frame::OpenAck {
            result,
            window,
            detail,
            preface,
            ..
        } => {
            out.put_u8(result.code());
            out.put_u32(*window);
            put_detail(out, detail);
            put_preface(out, *preface);
        }
        Frame::Data { offset, bytes, .. } => {
            out.put_u64(*offset);
            out.put_slice(bytes);
        }
        Frame::Credit {
            consumed, window, ..
        } => {
            out.put_u64(*consumed);
            out.put_u32(*window);
        }
        Frame::Fin { offset, .. } => out.put_u64(*offset),
        Frame::Reset { reason, detail, .. } => {
            out.put_u8(reason.code());
            put_detail(out, detail);
        }
        Frame::Ping { nonce } => out.put_u64(*nonce),
        Frame::Pong { nonce, clock_us } => {
            out.put_u64(*nonce);
            if let Some(clock_us) = clock_us {
                out.put_u64(*clock_us);
            }
        }
        Frame::Drain {
            deadline_ms,
            detail,
        } => {
            out.put_u32(*deadline_ms);
            put_detail(out, detail);
        }
        Frame::Close { reason, detail } => {
            out.put_u8(reason.code());
            put_detail(out, detail);
        }
        Frame::Resume { point, .. } => put_resume_point(out, point),
        Frame::ResumeAck {
            result,
            point,
            preface,
            ..
        } => {
            out.put_u8(*result as u8);
            put_resume_point(out, point);
            put_preface(out, *preface);
        }
        Frame::Abandon { connection_seq } | Frame::ResumeDone { connection_seq } => {
            out.put_u64(*connection_seq)
        }
        Frame::BulkDemand { connections } => out.put_u16(*connections),
        Frame::BulkAck { received } => out.put_u64(*received),
        Frame::Retire { stage, detail, .. } => {
            out.put_u8(*stage as u8);
            put_detail(out, detail);
        }
        Frame::Handover => {}
    }

    // The length is known only now, and replaces the 0 in the header.
    let length = (out.len() - start - HEADER_LEN) as u32;
    out[start..][LENGTH_FIELD].copy_from_slice(&length.to_be_bytes());
}

/// Appends the header and offset of a data frame. The caller sends its `len` bytes separately, to
/// avoid a copy.
pub fn encode_data_header(session: u64, offset: u64, len: usize, out: &mut BytesMut) {
    put_header(
        out,
        FrameType::Data as u8,
        session,
        DATA_OFFSET_LEN + len as u32,
    );
    out.put_u64(offset);
}

/// Appends a frame with a payload of `len` zeros, which every version skips.
pub(crate) fn encode_padding(len: usize, out: &mut BytesMut) {
    put_header(out, SKIPPABLE, 0, len as u32);
    out.put_bytes(0, len);
}

/// Truncates `text` to at most `max` bytes, at a character boundary.
pub(crate) fn truncate_utf8(text: &str, max: usize) -> &str {
    &text[..text.floor_char_boundary(max)]
}

fn put_header(out: &mut BytesMut, type_code: u8, session: u64, length: u32) {
    out.put_u8(type_code);
    out.put_u8(0);
    out.put_u16(0);
    out.put_u32(length);
    out.put_u64(session);
}

fn put_resume_point(out: &mut BytesMut, point: &ResumePoint) {
    out.put_u64(point.received);
    out.put_u64(point.consumed);
    out.put_u32(point.window);
    out.put_u8(point.finished.into());
}

fn put_open(out: &mut BytesMut, request: &OpenRequest) {
    out.put_u8(request.kind as u8);
    out.put_u32(u32::try_from(request.deadline.as_millis()).unwrap_or(u32::MAX));
    out.put_u64(request.min_revision);
    out.put_slice(&request.trace);
    out.put_slice(&request.span);

    for (text, max) in [
        (&request.name, MAX_NAME_LEN),
        (&request.caller, MAX_CALLER_ADDRESS_LEN),
    ] {
        let text = truncate_utf8(text, max);
        out.put_u8(text.len() as u8);
        out.put_slice(text.as_bytes());
    }

    if !request.caller_name.is_empty() {
        let name = truncate_utf8(&request.caller_name, MAX_CALLER_NAME_LEN);
        put_extension(out, extension_type_codes::CALLER_NAME, name.as_bytes());
    }
    put_preface(out, request.preface);
    if !request.public_id.is_empty() {
        let id = truncate_utf8(&request.public_id, MAX_PUBLIC_ID_LEN);
        put_extension(out, extension_type_codes::PUBLIC_ID, id.as_bytes());
    }
    if request.offers_compression {
        put_extension(out, extension_type_codes::COMPRESSION, &[]);
    }
}

fn put_preface(out: &mut BytesMut, preface: u16) {
    if preface > 0 {
        put_extension(out, extension_type_codes::PREFACE, &preface.to_be_bytes());
    }
}

fn put_extension(out: &mut BytesMut, number: u16, value: &[u8]) {
    out.put_u16(number);
    out.put_u16(value.len() as u16);
    out.put_slice(value);
}

fn put_detail(out: &mut BytesMut, detail: &str) {
    let detail = truncate_utf8(detail, MAX_DETAIL_LEN);
    out.put_u16(detail.len() as u16);
    out.put_slice(detail.as_bytes());
}

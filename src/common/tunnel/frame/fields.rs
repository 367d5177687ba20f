//! A bounds-checked reader for the fields of a frame payload.

use bytes::Buf;

use super::{CALLER_NAME_MAX, DETAIL_MAX, DecodeError, Hello, PREFACE_MAX, ResumePoint, extra};

/// Reads the fields of one payload in order. Its errors name the frame and the field.
pub(super) struct Fields<'a> {
    frame: &'static str,
    rest: &'a [u8],
}

/// The extension fields that may follow a frame's fixed fields.
#[derive(Debug, Default)]
pub(super) struct Extras {
    pub(super) caller_name: String,
    pub(super) preface: u16,
}

impl<'a> Fields<'a> {
    pub(super) fn new(frame: &'static str, payload: &'a [u8]) -> Self {
        Self { frame, rest: payload }
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Reads a hello of any version. For an unsupported version, only the first three fields are read.
    pub(super) fn hello(&mut self) -> Result<Hello, DecodeError> {
        let hello = Hello {
            version_min: self.u16("version_min")?,
            version_max: self.u16("version_max")?,
            place: self.u64("place")?,
            features: 0,
            boot: 0,
            epoch: 0,
            slot: 0,
            window: 0,
            max_frame: 0,
        };
        if !hello.is_spoken() {
            return Ok(hello);
        }
        Ok(Hello {
            features: self.u64("features")?,
            boot: self.u64("boot_id")?,
            epoch: self.u64("connection_seq")?,
            slot: self.u16("slot")?,
            window: self.u32("window")?,
            max_frame: self.u32("max_frame")?,
            ..hello
        })
    }

    /// Reads extension fields up to the end of the payload. Ignores unknown types and incomplete trailing
    /// bytes.
    pub(super) fn extras(&mut self) -> Result<Extras, DecodeError> {
        let mut extras = Extras::default();
        while let Some((number, value)) = self.extra() {
            match number {
                extra::CALLER_NAME => {
                    extras.caller_name = self.text_of(value, "caller_name", CALLER_NAME_MAX)?;
                }
                extra::PREFACE => {
                    extras.preface = Self::new(self.frame, value).u16("preface")?;
                    self.check_length("preface", extras.preface.into(), PREFACE_MAX.into())?;
                }
                _ => {}
            }
        }
        Ok(extras)
    }

    fn extra(&mut self) -> Option<(u16, &'a [u8])> {
        let ([a, b, c, d], rest) = self.rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([*c, *d]).into())?;
        self.rest = rest;
        Some((u16::from_be_bytes([*a, *b]), value))
    }

    fn bytes(&mut self, field: &'static str, len: usize) -> Result<&'a [u8], DecodeError> {
        let Some((bytes, rest)) = self.rest.split_at_checked(len) else {
            return Err(DecodeError::Short { frame: self.frame, field });
        };
        self.rest = rest;
        Ok(bytes)
    }

    pub(super) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let mut out = [0; N];
        out.copy_from_slice(self.bytes(field, N)?);
        Ok(out)
    }

    fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        Ok(self.bytes(field, 1)?.get_u8())
    }

    pub(super) fn u16(&mut self, field: &'static str) -> Result<u16, DecodeError> {
        Ok(self.bytes(field, 2)?.get_u16())
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        Ok(self.bytes(field, 4)?.get_u32())
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        Ok(self.bytes(field, 8)?.get_u64())
    }

    pub(super) fn code<T>(
        &mut self,
        field: &'static str,
        from: fn(u8) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let code = self.u8(field)?;
        from(code).ok_or(DecodeError::UnknownCode { frame: self.frame, field, code })
    }

    pub(super) fn point(&mut self) -> Result<ResumePoint, DecodeError> {
        Ok(ResumePoint {
            received: self.u64("received")?,
            consumed: self.u64("consumed")?,
            window: self.u32("window")?,
            finished: self.code("finished", |code| (code < 2).then_some(code == 1))?,
        })
    }

    pub(super) fn short_text(&mut self, field: &'static str, max: usize) -> Result<String, DecodeError> {
        let length = usize::from(self.u8(field)?);
        self.text(field, length, max)
    }

    pub(super) fn detail(&mut self) -> Result<String, DecodeError> {
        let length = usize::from(self.u16("detail")?);
        self.text("detail", length, DETAIL_MAX)
    }

    fn text(&mut self, field: &'static str, length: usize, max: usize) -> Result<String, DecodeError> {
        self.check_length(field, length, max)?;
        let bytes = self.bytes(field, length)?;
        self.text_of(bytes, field, max)
    }

    fn text_of(&self, bytes: &[u8], field: &'static str, max: usize) -> Result<String, DecodeError> {
        self.check_length(field, bytes.len(), max)?;
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(DecodeError::Utf8 { frame: self.frame, field }),
        }
    }

    fn check_length(&self, field: &'static str, length: usize, max: usize) -> Result<(), DecodeError> {
        if length > max {
            return Err(DecodeError::TooLong { frame: self.frame, field, length, max });
        }
        Ok(())
    }
}

//! A bounds-checked reader for the fields of a frame payload.

use bytes::Buf;

use super::{
    DecodeError, Hello, MAX_CALLER_NAME_LEN, MAX_DETAIL_LEN, MAX_PREFACE_LEN, MAX_PUBLIC_ID_LEN,
    ResumePoint, extension_type_codes,
};

/// Reads the fields of one payload in order. Its errors name the frame and the field.
pub(super) struct FieldReader<'a> {
    frame: &'static str,
    rest: &'a [u8],
}

/// The extension fields that may follow a frame's fixed fields.
#[derive(Debug, Default)]
pub(super) struct Extensions {
    pub(super) caller_name: String,
    pub(super) preface: u16,
    pub(super) public_id: String,
    pub(super) offers_compression: bool,
}

impl<'a> FieldReader<'a> {
    pub(super) fn new(frame: &'static str, payload: &'a [u8]) -> Self {
        Self {
            frame,
            rest: payload,
        }
    }

    pub(super) fn take_remaining(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Reads a hello of any version. For an unsupported version, only the first three fields are
    /// read.
    pub(super) fn read_hello(&mut self) -> Result<Hello, DecodeError> {
        let hello = Hello {
            version_min: self.u16("version_min")?,
            version_max: self.u16("version_max")?,
            gateway_id: self.u64("gateway_id")?,
            features: 0,
            boot_id: 0,
            generation: 0,
            connection_seq: 0,
            slot: 0,
            window: 0,
            max_frame: 0,
        };
        if !hello.is_version_supported() {
            return Ok(hello);
        }

        Ok(Hello {
            features: self.u64("features")?,
            boot_id: self.u64("boot_id")?,
            connection_seq: self.u64("connection_seq")?,
            slot: self.u16("slot")?,
            window: self.u32("window")?,
            max_frame: self.u32("max_frame")?,
            generation: if self.rest.is_empty() {
                0
            } else {
                self.u32("generation")?
            },
            ..hello
        })
    }

    /// Reads extension fields up to the end of the payload. Ignores unknown types and incomplete
    /// trailing bytes.
    pub(super) fn read_extensions(&mut self) -> Result<Extensions, DecodeError> {
        let mut extensions = Extensions::default();
        while let Some((number, value)) = self.next_extension() {
            match number {
                extension_type_codes::CALLER_NAME => {
                    extensions.caller_name =
                        self.decode_string(value, "caller_name", MAX_CALLER_NAME_LEN)?;
                }
                extension_type_codes::PREFACE => {
                    extensions.preface = Self::new(self.frame, value).u16("preface")?;
                    self.check_length(
                        "preface",
                        extensions.preface.into(),
                        MAX_PREFACE_LEN.into(),
                    )?;
                }
                extension_type_codes::PUBLIC_ID => {
                    extensions.public_id =
                        self.decode_string(value, "public_id", MAX_PUBLIC_ID_LEN)?;
                }
                extension_type_codes::COMPRESSION => extensions.offers_compression = true,
                _ => {}
            }
        }
        Ok(extensions)
    }

    fn next_extension(&mut self) -> Option<(u16, &'a [u8])> {
        let ([a, b, c, d], rest) = self.rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([*c, *d]).into())?;
        self.rest = rest;
        Some((u16::from_be_bytes([*a, *b]), value))
    }

    fn read_bytes(&mut self, field: &'static str, len: usize) -> Result<&'a [u8], DecodeError> {
        let Some((bytes, rest)) = self.rest.split_at_checked(len) else {
            return Err(DecodeError::Truncated {
                frame: self.frame,
                field,
            });
        };
        self.rest = rest;
        Ok(bytes)
    }

    pub(super) fn read_array<const N: usize>(
        &mut self,
        field: &'static str,
    ) -> Result<[u8; N], DecodeError> {
        let mut out = [0; N];
        out.copy_from_slice(self.read_bytes(field, N)?);
        Ok(out)
    }

    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        Ok(self.read_bytes(field, 1)?.get_u8())
    }

    pub(super) fn u16(&mut self, field: &'static str) -> Result<u16, DecodeError> {
        Ok(self.read_bytes(field, 2)?.get_u16())
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        Ok(self.read_bytes(field, 4)?.get_u32())
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        Ok(self.read_bytes(field, 8)?.get_u64())
    }

    pub(super) fn read_code<T>(
        &mut self,
        field: &'static str,
        from: fn(u8) -> Option<T>,
    ) -> Result<T, DecodeError> {
        let code = self.u8(field)?;
        from(code).ok_or(DecodeError::UnknownCode {
            frame: self.frame,
            field,
            code,
        })
    }

    pub(super) fn read_resume_point(&mut self) -> Result<ResumePoint, DecodeError> {
        Ok(ResumePoint {
            received: self.u64("received")?,
            consumed: self.u64("consumed")?,
            window: self.u32("window")?,
            finished: self.read_code("finished", |code| (code < 2).then_some(code == 1))?,
        })
    }

    pub(super) fn read_short_string(
        &mut self,
        field: &'static str,
        max: usize,
    ) -> Result<String, DecodeError> {
        let length = usize::from(self.u8(field)?);
        self.read_string(field, length, max)
    }

    pub(super) fn read_detail(&mut self) -> Result<String, DecodeError> {
        let length = usize::from(self.u16("detail")?);
        self.read_string("detail", length, MAX_DETAIL_LEN)
    }

    fn read_string(
        &mut self,
        field: &'static str,
        length: usize,
        max: usize,
    ) -> Result<String, DecodeError> {
        self.check_length(field, length, max)?;
        let bytes = self.read_bytes(field, length)?;
        self.decode_string(bytes, field, max)
    }

    fn decode_string(
        &self,
        bytes: &[u8],
        field: &'static str,
        max: usize,
    ) -> Result<String, DecodeError> {
        self.check_length(field, bytes.len(), max)?;
        match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(DecodeError::Utf8 {
                frame: self.frame,
                field,
            }),
        }
    }

    fn check_length(
        &self,
        field: &'static str,
        length: usize,
        max: usize,
    ) -> Result<(), DecodeError> {
        if length > max {
            return Err(DecodeError::TooLong {
                frame: self.frame,
                field,
                length,
                max,
            });
        }
        Ok(())
    }
}

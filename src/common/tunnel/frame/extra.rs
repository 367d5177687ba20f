//! Numbers of the extra fields, which only some frames have. An extra field is its number and its length, two
//! bytes each, and then its value. A number means the same in every frame and every version.

/// Name of the caller: text.
pub(super) const CALLER_NAME: u16 = 1;
/// Length of the preface: two bytes.
pub(super) const PREFACE: u16 = 2;

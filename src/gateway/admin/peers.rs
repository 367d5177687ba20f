//! Requests that involve peer gateways: [`forward`] hands one over, [`fanout`] combines several
//! responses.

pub(crate) mod fanout;
pub(crate) mod forward;

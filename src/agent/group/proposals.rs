//! A proposal's path from any member to the leader's log.

pub(crate) mod authorize_proposal;
pub(crate) mod commit;
pub(crate) mod leader_message_types;

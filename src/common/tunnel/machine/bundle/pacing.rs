//! The session operations that a bandwidth limit needs.

use super::Bundle;
use crate::{machine::SessionSendError, session::SessionBuffers};

impl Bundle {
    /// Like [`Self::send_capacity`], but 0 while the peer's window holds back queued bytes. More would pile
    /// up behind them, and leave in one burst when the window opens.
    pub(crate) fn paced_send_capacity(&mut self, id: u64) -> Result<usize, SessionSendError> {
        let capacity = self.send_capacity(id)?;
        let is_window_full = self.buffers_mut(id).is_some_and(|one| one.queued_len() > one.sendable_len());
        // `has_backlog` also asks for a `Writable` event.
        Ok(if is_window_full && self.has_backlog(id) { 0 } else { capacity })
    }

    /// Returns the buffers of a session, whether it is on a tunnel or waiting for one.
    pub(crate) fn buffers_mut(&mut self, id: u64) -> Option<&mut SessionBuffers> {
        let entry = match self.session_tunnels.get(&id).and_then(|key| self.tunnels.get_mut(key)) {
            Some(tunnel) => tunnel.session_mut(id),
            None => self.parked.get_mut(id),
        };
        entry.map(|entry| &mut entry.session)
    }
}

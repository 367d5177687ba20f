//! The messages between the processes of a hot restart, and the Unix socket that carries them with
//! file descriptors.
//!
//! The two ends are different versions of Warren. A message may gain a field with a default, and
//! nothing else may change. On the socket, each is a 4-byte big-endian length followed by JSON.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net,
    },
    path::PathBuf,
};

use rustix::{
    io::{FdFlags, fcntl_setfd},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{io::Interest, net::UnixStream};
use warren_net::{
    handover::{Generation, ReleasedState},
    listener::SocketKey,
};

use super::PredecessorInfo;

/// Maximum number of file descriptors in one message. Linux allows 253.
pub(super) const MAX_DESCRIPTORS: usize = 128;
/// The largest message has an agent's DNS answers, which take at most 10 MB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToSuccessor {
    /// With the lock on the data directory, and then the first generation's standard input if it
    /// had one.
    Offer {
        generation: Generation,
        program: PathBuf,
        /// Where a gateway's store is, without the password. Empty for an agent.
        store: String,
    },
    /// With one listening socket for each key.
    Sockets(Vec<SocketKey>),
    /// With the channel on which that process takes a [`ToPredecessor`].
    Predecessor(PredecessorInfo),
    EndOfOffer,
    Released(ReleasedState),
    Committed,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromSuccessor {
    Started {
        pid: u32,
        version: String,
    },
    Prepared,
    Ready,
    /// It accepts connections, and further hot restarts.
    Serving,
    Failed {
        reason: String,
    },
}

/// A request to a lingering process. Those for data come with a Unix socket for the response.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToPredecessor {
    Metrics,
    Sessions,
    Drain,
}

/// One end of a channel.
#[derive(Debug)]
pub(super) struct Channel(UnixStream);

/// Returns a connected pair of sockets: one for this process, and one to pass to another.
pub(super) fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (own, other) = net::UnixStream::pair()?;
    Ok((into_stream(own.into())?, other.into()))
}

pub(super) fn into_stream(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

pub(super) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &json].concat())
}

impl From<UnixStream> for Channel {
    fn from(socket: UnixStream) -> Self {
        Self(socket)
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Channel {
    /// Sends a message with up to [`MAX_DESCRIPTORS`] descriptors. Not cancel safe, unless the
    /// message is short enough for one write.
    pub(super) async fn send(
        &self,
        message: &impl Serialize,
        mut descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let bytes = encode(message)?;
        let mut unsent = &bytes[..];
        while !unsent.is_empty() {
            let count = self
                .0
                .async_io(Interest::WRITABLE, || self.try_send(unsent, descriptors))
                .await?;
            unsent = &unsent[count..];
            descriptors = &[];
        }
        Ok(())
    }

    /// Returns the next message and its descriptors, or `None` once every process has closed the
    /// other end. Not cancel safe.
    pub(super) async fn receive<T: DeserializeOwned>(
        &self,
    ) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        let mut descriptors = Vec::new();
        let mut length = [0; 4];
        if !self.fill(&mut length, &mut descriptors).await? {
            return Ok(None);
        }

        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the message is too long",
            ));
        }

        let mut json = vec![0; length];
        if !self.fill(&mut json, &mut descriptors).await? {
            return Ok(None);
        }
        Ok(Some((serde_json::from_slice(&json)?, descriptors)))
    }

    /// Discards what arrives until every process has closed the other end.
    pub(super) async fn wait_until_closed(&self) {
        while matches!(self.fill(&mut [0; 256], &mut Vec::new()).await, Ok(true)) {}
    }

    /// Returns `false` if the other end is closed first.
    async fn fill(
        &self,
        mut buffer: &mut [u8],
        descriptors: &mut Vec<OwnedFd>,
    ) -> io::Result<bool> {
        while !buffer.is_empty() {
            match self
                .0
                .async_io(Interest::READABLE, || self.try_receive(buffer, descriptors))
                .await
            {
                Ok(0) => return Ok(false),
                Ok(count) => buffer = &mut buffer[count..],
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    fn try_send(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "too many file descriptors",
            ));
        }
        Ok(sendmsg(
            &self.0,
            &[IoSlice::new(bytes)],
            &mut control,
            SendFlags::empty(),
        )?)
    }

    fn try_receive(&self, buffer: &mut [u8], descriptors: &mut Vec<OwnedFd>) -> io::Result<usize> {
        #[cfg(target_os = "linux")]
        const FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
        #[cfg(not(target_os = "linux"))]
        const FLAGS: RecvFlags = RecvFlags::empty();

        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received = recvmsg(&self.0, &mut [IoSliceMut::new(buffer)], &mut control, FLAGS)?;

        for message in control.drain() {
            let RecvAncillaryMessage::ScmRights(passed) = message else {
                continue;
            };
            for descriptor in passed {
                // The commands that an agent runs must not inherit these.
                fcntl_setfd(&descriptor, FdFlags::CLOEXEC)?;
                descriptors.push(descriptor);
            }
        }

        Ok(received.bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[tokio::test]
    async fn descriptors_stay_with_their_message() {
        let (near, far) = socket_pair().unwrap();
        let near = Channel::from(near);
        let far = Channel::from(into_stream(far).unwrap());
        let file = File::open("/dev/null").unwrap();
        // The long message takes several writes.
        let messages = [
            ("x".repeat(900_000), MAX_DESCRIPTORS),
            ("short".into(), 0),
            ("last".into(), 1),
        ];
        let sending = async {
            for (text, count) in &messages {
                near.send(text, &vec![file.as_fd(); *count]).await.unwrap();
            }
            drop(near);
        };
        let receiving = async {
            let mut received = Vec::new();
            while let Some((text, descriptors)) = far.receive::<String>().await.unwrap() {
                received.push((text, descriptors.len()));
            }
            received
        };
        assert!(tokio::join!(sending, receiving).1 == messages);
    }

    /// The previous release is at the other end of the channel.
    #[test]
    fn messages_of_the_first_release_are_understood() {
        for json in [
            r#"{"Offer":{"generation":{"boot_id":7,"number":1},"program":"/usr/bin/warren","store":""}}"#,
            r#"{"Sockets":[{"purpose":"main","requested":"[::]:443"}]}"#,
            r#"{"Predecessor":{"generation":0,"port":40000}}"#,
            r#""EndOfOffer""#,
            r#"{"Released":{"first_session_number":2000000,"tunnels":2,"is_member":true,"port":0}}"#,
            r#""Committed""#,
        ] {
            serde_json::from_str::<ToSuccessor>(json).unwrap();
        }
        let started = FromSuccessor::Started {
            pid: 9,
            version: "1".into(),
        };
        let failed = FromSuccessor::Failed {
            reason: "no".into(),
        };
        let sent = (
            started,
            FromSuccessor::Prepared,
            FromSuccessor::Ready,
            FromSuccessor::Serving,
            failed,
        );
        let requests = [
            ToPredecessor::Metrics,
            ToPredecessor::Sessions,
            ToPredecessor::Drain,
        ];
        assert_eq!(
            serde_json::to_string(&(sent, requests)).unwrap(),
            r#"[[{"Started":{"pid":9,"version":"1"}},"Prepared","Ready","Serving",{"Failed":{"reason":"no"}}],["Metrics","Sessions","Drain"]]"#
        );
    }
}

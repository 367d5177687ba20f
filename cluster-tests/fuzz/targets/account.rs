//! The site's database account, for targets whose input comes from a hostile server.

use std::fmt::Debug;

use tokio::net::TcpStream;
use warren_core::secret_policy::{AuthMethod, PolicyRefusal};
use warren_net::tls::TlsPeer;
use warren_protocols::site_account::{Account, Password, SecretNotAllowed};

use crate::stream::{block_on, send_and_read_reply, socket_pair};

const PASSWORD: &str = "site-password-canary";

/// What the password's policy allows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    StrongOnly,
    AnyMethod,
}

impl Policy {
    /// Bit 0 of `flags` allows every method.
    pub(super) const fn from_flags(flags: u8) -> Self {
        if flags & 1 == 0 {
            Self::StrongOnly
        } else {
            Self::AnyMethod
        }
    }

    pub(super) fn account(&self) -> Account<'_> {
        Account {
            user: "app",
            password: self,
            database: Some("orders"),
            caller: "alice",
        }
    }

    /// Runs `log_in` against a server that sends `bytes`, once in one write and once in writes of
    /// `write_size` bytes.
    ///
    /// Panics if the results differ, or if the server receives the password although the policy
    /// forbids that.
    pub(super) fn log_in_whole_and_split<T: PartialEq + Debug>(
        self,
        bytes: &[u8],
        write_size: usize,
        log_in: impl AsyncFn(TcpStream) -> T,
    ) -> T {
        let [whole, split] = [usize::MAX, write_size].map(|size| {
            let (result, received) = block_on(async {
                let (agent, server) = socket_pair();
                tokio::join!(log_in(agent), send_and_read_reply(server, bytes, size))
            });
            // TDS sends the password in UTF-16, with swapped nibbles and XORed with 0xa5 (MS-TDS
            // 2.2.6.4).
            let obfuscated: Vec<u8> = PASSWORD
                .bytes()
                .flat_map(|byte| [byte.rotate_left(4) ^ 0xa5, 0xa5])
                .collect();
            let has = |form: &[u8]| received.windows(form.len()).any(|window| window == form);
            assert!(
                self == Self::AnyMethod || !(has(PASSWORD.as_bytes()) || has(&obfuscated)),
                "sent the password"
            );
            result
        });
        assert_eq!(whole, split, "the result depends on how the input is split");
        whole
    }
}

impl Password for Policy {
    fn release(&self, method: AuthMethod, _: Option<&TlsPeer>) -> Result<&[u8], SecretNotAllowed> {
        if *self == Self::AnyMethod || method == AuthMethod::ChallengeResponse {
            return Ok(PASSWORD.as_bytes());
        }
        let secret = "db"
            .parse()
            .unwrap_or_else(|_| unreachable!("the name is valid"));
        Err(SecretNotAllowed {
            secret,
            recipient: "db:1".to_owned(),
            rule: PolicyRefusal::WeakAuth,
            certificate: None,
        })
    }
}

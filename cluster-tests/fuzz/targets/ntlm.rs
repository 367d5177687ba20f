//! The NTLM challenge of an HTTP target (MS-NLMP).

use warren_protocols::ntlm::{NtlmLogin, authenticate_message};

use crate::{Target, input::Input};

/// Input: whether the connection uses TLS, then a `CHALLENGE_MESSAGE`.
pub(super) const TARGET: Target = Target {
    name: "ntlm_server",
    check,
    seeds,
};

fn check(input: &[u8]) -> bool {
    let mut input = Input(input);
    let channel_binding = (input.byte() & 1 == 1).then_some(&[7; 32][..]);
    let login = NtlmLogin {
        user: "CORP\\svc",
        password: b"password",
        host: "erp.corp",
        channel_binding,
    };
    let Ok(message) = authenticate_message(login, input.0, [1; 8], 1) else {
        return false;
    };
    // The six payload fields of the AUTHENTICATE_MESSAGE must cover the payload exactly (MS-NLMP
    // 2.2.1.3).
    let mut end = 88;
    for field in message[12..60].chunks(8) {
        assert_eq!(
            u32::from_le_bytes([field[4], field[5], field[6], field[7]]),
            end
        );
        end += u32::from(u16::from_le_bytes([field[0], field[1]]));
    }
    assert_eq!(end as usize, message.len());
    assert!(
        message.len() <= input.0.len() + 512,
        "the response grows faster than the challenge"
    );
    true
}

fn seeds() -> Vec<Vec<u8>> {
    // MsvAvNbDomainName, MsvAvFlags, MsvAvTimestamp and MsvAvEOL.
    let pairs = [
        &b"\x02\0\x02\0C\0\x06\0\x04\0\0\0\0\0\x07\0\x08\0"[..],
        &[3; 8],
        &[0; 4],
    ]
    .concat();
    let length = pairs.len() as u8;
    let target_info = [length, 0, length, 0, 48, 0, 0, 0];
    vec![
        [
            &b"\x01NTLMSSP\0\x02\0\0\0"[..],
            &[0; 8],
            &[5, 0x82, 8, 0x20],
            &[9; 8],
            &[0; 8],
            &target_info,
            &pairs,
        ]
        .concat(),
    ]
}

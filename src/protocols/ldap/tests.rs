//! Tests of the codec, the unbound phase, the agent's bind and the filters, on in-memory streams.

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, join};
use warren_core::config::{LoginConfig, LoginProtocol, LoginTarget};

use super::{
    codec::{self, MessagePrefix, operation},
    *,
};
use crate::site_account::{
    Account, ErrorCause, LoginError, Password, ServerError, testing::StrongOnly,
};

const TOKEN: &str = "wrn_token";

/// Encodes a BER element with a four-byte length, as Active Directory does.
fn element(identifier: u8, contents: &[u8]) -> Vec<u8> {
    [
        &[identifier, 0x84][..],
        &(contents.len() as u32).to_be_bytes(),
        contents,
    ]
    .concat()
}

fn message(id: u8, identifier: u8, fields: &[u8]) -> Vec<u8> {
    element(
        0x30,
        &[vec![2, 1, id], element(identifier, fields)].concat(),
    )
}

fn bind(id: u32, name: &str, password: &str) -> Vec<u8> {
    codec::encode_bind(id, name.as_bytes(), password.as_bytes()).to_vec()
}

fn search(id: u8, base: &str, filter: &[u8]) -> Vec<u8> {
    let options = b"\x0a\x01\0\x0a\x01\0\x02\x01\0\x02\x01\0\x01\x01\0";
    message(
        id,
        0x63,
        &[&element(4, base.as_bytes())[..], options, filter, b"\x30\0"].concat(),
    )
}

fn contains(haystack: &[u8], needle: &str) -> bool {
    haystack
        .windows(needle.len())
        .any(|window| window == needle.as_bytes())
}

/// Asserts that `bytes` starts with the given response, and returns what follows it.
#[track_caller]
fn expect_result(bytes: &[u8], id: u32, operation: u8, code: u32) -> &[u8] {
    let (message, rest) = bytes.split_at(MessagePrefix::parse(bytes).unwrap().unwrap().len);
    assert_eq!(
        codec::decode_result(message, id, operation).unwrap().code,
        code
    );
    rest
}

#[track_caller]
fn expect_disconnection_notice(bytes: &[u8]) {
    assert!(expect_result(bytes, 0, operation::EXTENDED_RESPONSE, 2).is_empty());
    assert!(contains(bytes, "1.3.6.1.4.1.1466.20036"));
}

/// Runs the unbound phase on `input`. Returns the outcome, the responses and the number of unread
/// bytes.
async fn serve(
    input: &[u8],
    transport: ClientTransport,
) -> (Option<UnboundOutcome>, Vec<u8>, usize) {
    let mut client = join(input, Vec::new());
    let outcome = serve_unbound(&mut client, transport).await.ok();
    let (unread, responses) = client.into_inner();
    (outcome, responses, unread.len())
}

fn login(id: u32, name: &str, token: &str) -> Option<UnboundOutcome> {
    Some(UnboundOutcome::Bind {
        id,
        name: name.to_owned(),
        token: token.to_owned().into(),
    })
}

#[test]
fn encoding_matches_the_specification() {
    assert_eq!(
        bind(1, "a", "b"),
        b"\x30\x0e\x02\x01\x01\x60\x09\x02\x01\x03\x04\x01a\x80\x01b"
    );
    assert_eq!(
        codec::encode_bind_result(128, 49, ""),
        b"\x30\x0d\x02\x02\0\x80\x61\x07\x0a\x01\x31\x04\0\x04\0"
    );
    assert_eq!(codec::encode_unbind(3), b"\x30\x05\x02\x01\x03\x42\0");
}

#[tokio::test]
async fn bind_accepts_any_name_and_leaves_pipelined_requests_unread() {
    let token = "t".repeat(255);
    let pipelined = search(8, "dc=corp", b"\x87\x02cn");
    for name in ["cn=etl,dc=corp", "etl@corp.internal", "CORP\\etl", ""] {
        let input = [bind(7, name, &token), pipelined.clone()].concat();
        let (outcome, responses, unread) = serve(&input, ClientTransport::Tls).await;
        assert!(
            outcome == login(7, name, &token) && responses.is_empty(),
            "{name}"
        );
        assert_eq!(unread, pipelined.len());
    }
}

#[tokio::test]
async fn unbound_client_gets_an_error_for_everything_but_anonymous_binds() {
    let critical_control = element(0xa0, &element(0x30, b"\x04\x031.2\x01\x01\xff"));
    let with_control = [
        b"\x02\x01\x01\x60\x08\x02\x01\x03\x04\0\x80\x01t",
        &critical_control[..],
    ]
    .concat();
    for (request, response, code) in [
        (bind(1, "", ""), operation::BIND_RESPONSE, 0),
        (bind(1, "cn=etl", ""), operation::BIND_RESPONSE, 53),
        (
            message(1, 0x60, b"\x02\x01\x03\x04\0\xa3\x08\x04\x06GSSAPI"),
            operation::BIND_RESPONSE,
            7,
        ),
        (
            message(1, 0x60, b"\x02\x01\x02\x04\0\x80\x01t"),
            operation::BIND_RESPONSE,
            2,
        ),
        (element(0x30, &with_control), operation::BIND_RESPONSE, 12),
        (codec::encode_start_tls(1), operation::EXTENDED_RESPONSE, 1),
        (
            search(1, "dc=corp", b"\x87\x02cn"),
            operation::SEARCH_RESULT_DONE,
            50,
        ),
        (message(1, 0x4a, b"cn=etl"), 11, 50),
    ] {
        let (outcome, responses, _) = serve(
            &[request, bind(2, "", TOKEN)].concat(),
            ClientTransport::Tls,
        )
        .await;
        assert!(expect_result(&responses, 1, response, code).is_empty());
        assert!(
            outcome == login(2, "", TOKEN),
            "the client can still bind after result {code}"
        );
    }
}

#[tokio::test]
async fn token_requires_tls_and_start_tls_reads_no_further() {
    let injected = bind(3, "", TOKEN);
    let input = [
        bind(1, "", TOKEN),
        codec::encode_start_tls(2),
        injected.clone(),
    ]
    .concat();
    let (outcome, responses, unread) = serve(&input, ClientTransport::Cleartext).await;
    let rest = expect_result(&responses, 1, operation::BIND_RESPONSE, 13);
    assert!(expect_result(rest, 2, operation::EXTENDED_RESPONSE, 0).is_empty());
    assert!(outcome == Some(UnboundOutcome::StartTls) && unread == injected.len());
}

#[tokio::test]
async fn anonymous_bind_in_a_tunnel_is_a_login() {
    assert!(serve(&bind(1, "", ""), ClientTransport::Tunnel).await.0 == login(1, "", ""));
    assert!(
        serve(&bind(1, "cn=ann", ""), ClientTransport::Tunnel)
            .await
            .0
            == Some(UnboundOutcome::Closed)
    );
}

#[tokio::test]
async fn root_dse_lists_no_sasl_mechanism_even_for_a_deeply_nested_filter() {
    let filter = (0..2_500).fold(b"\x87\x02cn".to_vec(), |inner, _| element(0xa2, &inner));
    let (_, responses, _) = serve(&search(1, "", &filter), ClientTransport::Cleartext).await;
    assert!(contains(&responses, "supportedLDAPVersion") && !contains(&responses, "SASL"));
    let entry = MessagePrefix::parse(&responses).unwrap().unwrap();
    assert!(expect_result(&responses[entry.len..], 1, operation::SEARCH_RESULT_DONE, 0).is_empty());
}

#[tokio::test]
async fn protocol_violations_get_a_notice_of_disconnection() {
    for input in [
        b"GET / HTTP/1.1\r\n".to_vec(),
        b"\x30\0".to_vec(),
        // An indefinite length, and lengths that exceed the limit or overflow.
        b"\x30\x80\x02\x01\x01\x42\0\0\0".to_vec(),
        b"\x30\x84\x7f\xff\xff\xff\x02\x01\x01\x60".to_vec(),
        b"\x30\x88\xff\xff\xff\xff\xff\xff\xff\xff".to_vec(),
        // A field that is longer than its message.
        b"\x30\x08\x02\x01\x01\x60\x7f\x02\x01\x03".to_vec(),
        message(0, 0x42, b""),
        message(0xff, 0x42, b""),
        codec::encode_bind_result(1, 0, ""),
        message(1, 0x50, b"\x01").repeat(33),
    ] {
        let (outcome, responses, _) = serve(&input, ClientTransport::Tls).await;
        assert!(outcome.is_none(), "{input:02x?}");
        expect_disconnection_notice(&responses);
    }
}

/// Binds to a directory that sends `response`. Returns the result and what the directory received.
async fn bind_as_site(
    password: &dyn Password,
    response: &[u8],
) -> (Result<(), LoginError>, Vec<u8>) {
    let mut directory = join(response, Vec::new());
    let account = Account {
        user: "cn=warren",
        password,
        database: None,
        caller: "etl",
    };
    (
        simple_bind(&mut directory, account, None, 9).await,
        directory.into_inner().1,
    )
}

#[tokio::test]
async fn agent_sends_the_password_only_if_its_policy_allows_cleartext() {
    let success = codec::encode_bind_result(2, 0, "");
    let (result, sent) = bind_as_site(b"hunter2", &success).await;
    assert!(result.is_ok() && sent == bind(2, "cn=warren", "hunter2"));
    let (result, sent) = bind_as_site(&StrongOnly, &success).await;
    assert!(matches!(result, Err(LoginError::NotAllowed(_))) && sent.is_empty());
    let (result, sent) = bind_as_site(b"", &success).await;
    assert!(result.is_err() && sent.is_empty());
    let (result, _) = bind_as_site(b"hunter2", &codec::encode_bind_result(1, 0, "")).await;
    assert!(matches!(result, Err(LoginError::Protocol)));
}

#[tokio::test]
async fn bind_errors_keep_the_directorys_codes_but_not_its_text() {
    for (code, diagnostic, expected_fault, expected) in [
        (
            49,
            "hunter2",
            ErrorCause::Password,
            "invalid credentials (LDAP result 49)",
        ),
        (
            49,
            "hunter2 error, data 52e, v4563",
            ErrorCause::Password,
            "(LDAP result 49, data 52e)",
        ),
        (
            49,
            "hunter2 error, data 775, v4563",
            ErrorCause::Account,
            "account locked (LDAP result 49, data 775)",
        ),
        (
            8,
            "hunter2",
            ErrorCause::Account,
            "requires TLS (LDAP result 8)",
        ),
        (51, "hunter2", ErrorCause::Other, "busy (LDAP result 51)"),
    ] {
        let (result, _) =
            bind_as_site(b"hunter2", &codec::encode_bind_result(2, code, diagnostic)).await;
        let Err(LoginError::Server(error)) = result else {
            panic!("{result:?}")
        };
        assert!(
            error.to_string().ends_with(expected) && !error.to_string().contains("hunter2"),
            "{error}"
        );
        let ServerError { cause, encoded, .. } = error;
        assert_eq!(cause, expected_fault);
        assert!(
            expect_result(&encoded, 9, operation::BIND_RESPONSE, code).is_empty()
                && !contains(&encoded, "hunter2")
        );
    }
}

/// Sends `requests` through both filters. Returns what the agent, the directory and the client
/// receive.
async fn proxy(requests: &[u8], responses: &[u8]) -> [Vec<u8>; 3] {
    let mut to_agent = Vec::new();
    let mut to_directory = Vec::new();
    let mut to_client = Vec::new();
    RebindFilter::new(requests, TOKEN)
        .read_to_end(&mut to_agent)
        .await
        .unwrap();
    let mut agent = DirectoryFilter::new(join(responses, &mut to_directory));
    for byte in &to_agent {
        agent.write_all(&[*byte]).await.unwrap();
    }
    agent.flush().await.unwrap();
    agent.read_to_end(&mut to_client).await.unwrap();
    drop(agent);
    [to_agent, to_directory, to_client]
}

#[tokio::test]
async fn large_messages_pass_and_search_references_are_dropped() {
    let add = message(2, 0x68, &[0x60; 100_000]);
    let entry = message(3, 0x64, &[0x73; 100_000]);
    let reference = message(3, 0x73, &element(4, b"ldap://dc2.corp/"));
    let responses = [&reference[..], &entry, &reference, &entry].concat();
    let [_, to_directory, to_client] = proxy(&add, &responses).await;
    assert!(to_directory == add && to_client == entry.repeat(2));
}

#[tokio::test]
async fn read_only_session_forwards_only_requests_that_change_nothing() {
    let reads = [search(2, "dc=corp", b"\x87\x02cn"), message(3, 0x6e, b"")].concat();
    let password_change = message(4, 0x77, &element(0x80, b"1.3.6.1.4.1.4203.1.11.1"));
    // Modify, add, delete and rename.
    let writes = [0x66, 0x68, 0x4a, 0x6c]
        .map(|identifier| message(5, identifier, b""))
        .concat();
    let mut to_directory = Vec::new();
    let mut to_client = Vec::new();
    let mut agent = DirectoryFilter::read_only(join(&b""[..], &mut to_directory));
    agent
        .write_all(&[password_change, writes, reads.clone()].concat())
        .await
        .unwrap();
    agent.flush().await.unwrap();
    agent.read_to_end(&mut to_client).await.unwrap();
    drop(agent);
    assert_eq!(to_directory, reads);
    let rest = expect_result(&to_client, 4, operation::EXTENDED_RESPONSE, 50);
    let rest = [7, 9, 11, 13]
        .into_iter()
        .fold(rest, |rest, response| expect_result(rest, 5, response, 50));
    assert!(rest.is_empty());
}

#[tokio::test]
async fn second_bind_with_the_same_token_succeeds_without_leaving_the_gateway() {
    let request = search(3, "dc=corp", b"\x87\x02cn");
    let [to_agent, to_directory, to_client] =
        proxy(&[bind(2, "cn=etl", TOKEN), request.clone()].concat(), b"").await;
    assert!(!contains(&to_agent, TOKEN) && to_directory == request);
    assert!(expect_result(&to_client, 2, operation::BIND_RESPONSE, 0).is_empty());
}

#[tokio::test]
async fn second_bind_with_other_credentials_fails_and_ends_the_session() {
    let primitive = message(2, 0x40, b"\x02\x01\x03\x04\0\x80\x07hunter2");
    let sasl = message(2, 0x60, b"\x02\x01\x03\x04\0\xa3\x09\x04\x07hunter2");
    for second_bind in [
        bind(2, "cn=ann", "hunter2"),
        bind(2, "", ""),
        primitive,
        sasl,
    ] {
        let requests = [second_bind, search(3, "dc=corp", b"\x87\x02cn")].concat();
        let [to_agent, to_directory, to_client] = proxy(&requests, &message(1, 0x64, b"")).await;
        assert!(!contains(&to_agent, "hunter2") && to_directory.is_empty());
        assert!(expect_result(&to_client, 2, operation::BIND_RESPONSE, 49).is_empty());
    }
}

#[tokio::test]
async fn malformed_request_after_the_bind_ends_the_session() {
    // A bind whose tag has the high-tag-number form, and one that is too long to inspect.
    for request in [
        b"\x30\x0b\x02\x01\x02\x7f\0hunter2".to_vec(),
        bind(2, "", &"hunter2".repeat(3_000)),
    ] {
        let [to_agent, to_directory, to_client] = proxy(&request, b"").await;
        assert!(!contains(&to_agent, "hunter2") && to_directory.is_empty());
        expect_disconnection_notice(&to_client);
    }
}

#[tokio::test]
async fn bind_cannot_hide_behind_a_length_that_overflows_32_bits() {
    let abandon = b"\x30\x85\x01\0\0\0\x06\x02\x01\x02\x50\x01\x01".to_vec();
    let [to_agent, to_directory, to_client] =
        proxy(&[abandon, bind(3, "", "hunter2")].concat(), b"").await;
    assert!(!contains(&to_agent, "hunter2") && to_directory.is_empty());
    expect_disconnection_notice(&to_client);
}

#[tokio::test]
async fn agents_response_wakes_the_reader_and_never_splits_a_message() {
    let (agent, mut directory) = duplex(1024);
    let (mut reader, mut writer) = tokio::io::split(DirectoryFilter::new(agent));
    let client = tokio::spawn(async move {
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.map(|_| received)
    });
    let entry = message(1, 0x64, &[0; 100]);
    directory.write_all(&entry[..50]).await.unwrap();
    tokio::task::yield_now().await;
    writer.write_all(&bind(2, "", "")).await.unwrap();
    directory.write_all(&entry[50..]).await.unwrap();
    tokio::task::yield_now().await;
    // The directory is silent now, so only this write can wake the reader.
    writer
        .write_all(&bind(3, "cn=ann", "hunter2"))
        .await
        .unwrap();
    let received = client.await.unwrap().unwrap();
    let rest = expect_result(
        received.strip_prefix(&entry[..]).unwrap(),
        2,
        operation::BIND_RESPONSE,
        0,
    );
    assert!(expect_result(rest, 3, operation::BIND_RESPONSE, 49).is_empty());
}

#[test]
fn flag_accepts_a_dn_and_the_port_selects_ldaps() {
    let parse = |settings: &str| {
        LoginConfig::parse_flag(
            LoginProtocol::Ldap,
            &format!("password=secret:dir,{settings}"),
        )
    };
    let dn = r"CN=Smith\, Ann, OU=Service,dc=corp";
    assert_eq!(
        parse(&format!("user={dn},tls=require"))
            .unwrap()
            .user
            .as_str(),
        dn
    );
    for invalid in [
        "user=cn=a,tsl=require",
        "user=a,database=b",
        "user=a,tls=off,implicit_tls=on",
    ] {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
    for (port, settings, is_ldaps) in [
        (389, "", false),
        (636, "", true),
        (3269, "", true),
        (1636, ",implicit_tls=on", true),
    ] {
        let target = format!("dc:{port}").parse().unwrap();
        let login = parse(&format!("user=a{settings}")).unwrap();
        assert_eq!(
            LoginTarget {
                protocol: LoginProtocol::Ldap,
                target,
                login
            }
            .uses_implicit_tls(),
            is_ldaps,
            "{port}"
        );
    }
}

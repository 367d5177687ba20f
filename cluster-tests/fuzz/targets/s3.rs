//! S3 requests: AWS Signature Version 4 and `aws-chunked` bodies.

use std::time::{Duration, UNIX_EPOCH};

use bytes::BytesMut;
use warren_identity::s3_access_key::{access_key_id_for_hash, token_hash_from_access_key_id};
use warren_protocols::s3::{self, AwsChunkedDecoder, Signature};

use super::http::parse_request;
use crate::{Target, input::Input};

/// Input: an HTTP request head.
pub(super) const SIGV4: Target = Target {
    name: "sigv4",
    check: check_signature,
    seeds: signature_seeds,
};
/// Input: a read size, then a request body.
pub(super) const CHUNKS: Target = Target {
    name: "s3_chunks",
    check: check_chunks,
    seeds: chunk_seeds,
};

/// The secret key, host and time (2013-05-24) of the examples in the S3 API reference, which are
/// the seeds.
const SECRET_KEY: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const HOST: &str = "examplebucket.s3.amazonaws.com";
const NOW: Duration = Duration::from_secs(1_369_353_600);

fn check_signature(input: &[u8]) -> bool {
    let Some(head) = parse_request(input).filter(|head| s3::is_signed(&head.uri, &head.headers))
    else {
        return false;
    };
    if let Some(uri) = s3::to_agent_uri(&head.uri) {
        assert!(uri.path().starts_with(s3::PATH_PREFIX));
        let mut parameters = uri.query().unwrap_or_default().split('&');
        assert!(
            !parameters.any(|parameter| parameter.starts_with("X-Amz-")),
            "the signature reaches the agent"
        );
    }
    let result = Signature::parse(&head.uri, &head.headers).and_then(|signature| {
        if let Some(hash) = token_hash_from_access_key_id(&signature.access_key) {
            assert!(access_key_id_for_hash(&hash).eq_ignore_ascii_case(&signature.access_key));
        }
        let check = |key| {
            signature.verify(
                key,
                &head.method,
                &head.uri,
                &head.headers,
                HOST,
                UNIX_EPOCH + NOW,
            )
        };
        assert!(
            check("another key").is_err(),
            "accepted a signature made with another key"
        );
        check(SECRET_KEY)
    });
    match &result {
        // The fuzzer cannot sign, so it can only get the seeds' own request accepted.
        Ok(()) => {
            let path: Vec<u8> = percent_encoding::percent_decode_str(head.uri.path()).collect();
            assert_eq!((head.method.as_str(), &*path), ("GET", &b"/test.txt"[..]));
            let mut names = head.headers.keys().map(|name| name.as_str());
            assert!(names.all(|name| !name.starts_with("x-amz-")
                || matches!(name, "x-amz-date" | "x-amz-content-sha256")));
        }
        Err(error) => {
            let document = s3::error_xml("AccessDenied", &error.to_string(), head.uri.path(), "1");
            assert_eq!(
                document.matches('<').count(),
                11,
                "the request injects XML into the error"
            );
        }
    }
    result.is_ok()
}

fn signature_seeds() -> Vec<Vec<u8>> {
    let header = "GET /test.txt HTTP/1.1\r\n\
        Authorization: AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
        SignedHeaders=host;range;x-amz-content-sha256;x-amz-date,\
        Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41\r\n\
        Range: bytes=0-9\r\n\
        x-amz-content-sha256: e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855\r\n\
        x-amz-date: 20130524T000000Z\r\n\r\n";
    let presigned = "GET /test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256\
        &X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request\
        &X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host\
        &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404 HTTP/1.1\r\n\r\n";
    // The access key is not signed. Warren's own have 64 hexadecimal digits.
    let own_key = header.replace("AKIAIOSFODNN7EXAMPLE", &access_key_id_for_hash(&[0xab; 32]));
    vec![header.into(), presigned.into(), own_key.into()]
}

fn check_chunks(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let [whole, split] = [usize::MAX, read_size].map(|size| {
        let mut decoder = AwsChunkedDecoder::default();
        let mut buffer = BytesMut::new();
        let mut content = Vec::new();
        for piece in input.0.chunks(size) {
            buffer.extend_from_slice(piece);
            while let Some(bytes) = decoder.decode(&mut buffer)? {
                content.extend(bytes);
            }
            assert!(
                buffer.len() <= 1024,
                "the decoder buffers more than one line"
            );
        }
        Ok::<_, &str>((decoder.is_complete(), content, decoder.trailers))
    });
    assert_eq!(whole, split, "the result depends on how the input is split");
    matches!(whole, Ok((true, ..)))
}

fn chunk_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\x005;chunk-signature=ad80\r\nhello\r\n1\r\n!\r\n0\r\nx-amz-checksum-crc32:NhCmhg==\r\n\r\n"
            .to_vec(),
    ]
}

//! Writes `src/common/api/v1.rs` and the descriptors of the admin API from the files in `proto/`,
//! with protox, so that no protoc has to be installed. `proto/generate/write` runs it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use protox::prost::Message as _;

const FILES: [&str; 5] = ["control.proto", "peer.proto", "gateway_peer.proto", "enroll.proto", "admin.proto"];

fn main() -> anyhow::Result<()> {
    let proto = here()?.join("..");
    let kept = proto.join("../src/common/api/v1.rs");
    fs::write(&kept, generate(&proto)?).with_context(|| format!("writing {}", kept.display()))?;
    let kept = proto.join("../src/gateway/admin/rest/admin.desc");
    fs::write(&kept, describe(&proto)?).with_context(|| format!("writing {}", kept.display()))?;
    let kept = proto.join("../src/common/api/messages.desc");
    fs::write(&kept, describe_messages(&proto)?).with_context(|| format!("writing {}", kept.display()))
}

/// This crate's folder. The program may have been built for another checkout.
fn here() -> anyhow::Result<PathBuf> {
    std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from).context("`cargo run` says where this is")
}

/// The admin API with its comments and REST paths.
fn describe(proto: &Path) -> anyhow::Result<Vec<u8>> {
    let mut compiler = protox::Compiler::new([proto])?;
    compiler.include_imports(true).include_source_info(true).open_files(["admin.proto"])?;
    Ok(compiler.encode_file_descriptor_set())
}

/// Only the admin API's messages. The CLI decodes them in every run that prints JSON.
fn describe_messages(proto: &Path) -> anyhow::Result<Vec<u8>> {
    let defines_options = |name: &str| name.starts_with("google/api/") || name.ends_with("/descriptor.proto");
    let mut set = protox::compile(["admin.proto"], [proto])?;
    set.file.retain(|file| !defines_options(file.name()));
    for file in &mut set.file {
        file.dependency.retain(|name| !defines_options(name));
        file.options = None;
        file.source_code_info = None;
        file.service.clear();
    }
    Ok(set.encode_to_vec())
}

fn generate(proto: &Path) -> anyhow::Result<String> {
    let descriptors = protox::compile(FILES.map(|file| proto.join(file)), [proto])?;
    let out = here()?.join("target");
    fs::create_dir_all(&out)?;
    let builder = tonic_prost_build::configure().bytes(".").codec_path("crate::codec::BoundedCodec");
    builder.out_dir(&out).compile_fds(descriptors)?;
    use_native_async_traits(&fs::read_to_string(out.join("warren.v1.rs"))?)
}

/// Declares the server traits without `#[async_trait]`, so that they are implemented with plain `async fn`.
///
/// That macro adds lifetime bounds to each method, under which rustc does not reuse its proofs that a type is `Send`. It
/// then walks all of a server's state again for each method.
fn use_native_async_traits(code: &str) -> anyhow::Result<String> {
    let mut parts = code.split("    #[async_trait]\n");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (declaration, rest) = part.split_once("\n    }\n").context("a trait has no end")?;
        let mut methods = declaration.split("        async fn ");
        result += methods.next().unwrap_or_default();
        for method in methods {
            let (head, tail) = method.split_once(") -> ").context("a method returns nothing")?;
            let (output, tail) = tail.split_once(';').context("a method has a body")?;
            result += &format!("        fn {head}) -> impl Future<Output = {output}> + Send;{tail}");
        }
        result += &format!("\n    }}\n{rest}");
    }
    Ok(result)
}

//! Writes `src/common/api/v1.rs` and the descriptors of the admin API from the files in `proto/`,
//! with protox, so that no protoc has to be installed. `proto/generate/write` runs it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use protox::prost::Message as _;

const FILES: [&str; 4] = ["control.proto", "peer.proto", "enroll.proto", "admin.proto"];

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
    Ok(fs::read_to_string(out.join("warren.v1.rs"))?)
}

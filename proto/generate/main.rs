//! Writes `src/common/api/v1.rs` and the descriptors of the admin API from the files in `proto/`,
//! with protox, so that no protoc has to be installed. `proto/generate/write` runs it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

const FILES: [&str; 4] = ["control.proto", "peer.proto", "enroll.proto", "admin.proto"];

fn main() -> anyhow::Result<()> {
    let proto = here()?.join("..");
    let kept = proto.join("../src/common/api/v1.rs");
    fs::write(&kept, generate(&proto)?).with_context(|| format!("writing {}", kept.display()))?;
    let kept = proto.join("../src/gateway/admin/rest/admin.desc");
    fs::write(&kept, describe(&proto)?).with_context(|| format!("writing {}", kept.display()))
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

fn generate(proto: &Path) -> anyhow::Result<String> {
    let descriptors = protox::compile(FILES.map(|file| proto.join(file)), [proto])?;
    let out = here()?.join("target");
    fs::create_dir_all(&out)?;
    let builder = tonic_prost_build::configure().bytes(".").codec_path("crate::codec::BoundedCodec");
    builder.out_dir(&out).compile_fds(descriptors)?;
    Ok(fs::read_to_string(out.join("warren.v1.rs"))?)
}

//! Writes `crates/proto/src/generated` from the `.proto` files: `just proto`.
//!
//! The generated code is committed, so that a build of the server does not compile the generator. protox parses the
//! files, so `protoc` is not needed. With a directory as its argument, the program writes there instead.

mod rpcs;

use std::path::{Path, PathBuf};

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = &Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let public = [
        "quorate/v1/broker.proto",
        "quorate/v1/cluster.proto",
        "quorate/v1/admin.proto",
    ];
    let internal = [
        "quorate/internal/v1/peer.proto",
        "quorate/internal/v1/content.proto",
        "quorate/internal/v1/forward.proto",
    ];
    let out = std::env::args_os()
        .nth(1)
        .map_or_else(|| root.join("../crates/proto/src/generated"), PathBuf::from);

    let mut compiler = protox::Compiler::new([root])?;
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(public)?;
    std::fs::write(out.join("rpcs.rs"), rpcs::generate(&compiler.descriptor_pool())?)?;

    // Reflection shows the public API only, and needs no comments of the files that it imports.
    let mut described = compiler.file_descriptor_set();
    for file in described
        .file
        .iter_mut()
        .filter(|file| file.package() != "quorate.v1")
    {
        file.source_code_info = None;
    }
    std::fs::write(out.join("quorate_v1.bin"), described.encode_to_vec())?;

    let all = protox::compile(public.iter().chain(&internal), [root])?;
    tonic_prost_build::configure()
        .out_dir(out)
        .bytes(".")
        .btree_map(".")
        .skip_debug([
            ".quorate.v1.PutUserRequest",
            ".quorate.v1.CreateTokenResponse",
            ".quorate.v1.ExplainTokenRequest",
        ])
        .compile_fds(all)?;
    Ok(())
}

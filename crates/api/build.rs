//! Compiles the protobuf files with a compiler written in Rust, so that `protoc` is not needed.

use std::fmt::Write as _;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let control = protox::compile(["control.proto"], ["proto"])?;
    let raft = protox::compile(["raft.proto"], ["proto"])?;
    let out = std::env::var("OUT_DIR")?;
    let (mut method_paths, mut calls) = (String::new(), String::new());
    for file in control.file.iter().chain(&raft.file) {
        // Not the directory, which is new whenever an archive is unpacked.
        println!("cargo::rerun-if-changed=proto/{}", file.name());
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                writeln!(method_paths, "    {path:?},")?;
                let has_stream = method.client_streaming() || method.server_streaming();
                if service.name() == "ControlPlane" && !has_stream {
                    let mut messages = control.file.iter().flat_map(|file| &file.message_type);
                    let request = messages.find(|message| message.name() == type_name(method.input_type()));
                    let request = request.ok_or("a request is not defined")?;
                    let accessors = request.field.iter().map(|field| match field.name() {
                        "by" => ", user_mut = by",
                        "by_scope" => ", scope_mut = by_scope",
                        _ => "",
                    });
                    let accessors: String = accessors.collect();
                    let request = request.name();
                    let response = type_name(method.output_type());
                    writeln!(calls, "call!({request}, {path:?}, {response}{accessors});")?;
                }
            }
        }
    }
    std::fs::write(
        Path::new(&out).join("method_paths.rs"),
        format!("&[\n{method_paths}]\n"),
    )?;
    std::fs::write(Path::new(&out).join("calls.rs"), calls)?;
    tonic_prost_build::configure()
        .btree_map(".")
        .bytes(".")
        .compile_fds(raft)?;
    tonic_prost_build::configure()
        // The control plane routes the calls itself: see `src/call.rs`.
        .build_server(false)
        // Serializes labels and variables in a deterministic order, and matches the types of `mosec_types`.
        .btree_map(".")
        // Avoids copies, because chunks are slices of one buffer and may be sent to several members.
        .bytes(".mosec.control.v1.BundleChunk")
        .bytes(".mosec.control.v1.BackupChunk")
        // These messages contain values of secrets, or a private key.
        .skip_debug([
            ".mosec.control.v1.AuthorityKey",
            ".mosec.control.v1.SetSecretRequest",
            ".mosec.control.v1.GetSecretsResponse",
        ])
        .compile_fds(control)?;
    Ok(())
}

/// Returns the name of a message without its package.
fn type_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

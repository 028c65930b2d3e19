//! Compiles the protobuf files with a compiler written in Rust, so that `protoc` is not needed.

use std::fmt::Write as _;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = protox::compile(["control.proto", "raft.proto"], ["proto"])?;
    let out = std::env::var("OUT_DIR")?;
    let (mut method_paths, mut calls) = (String::new(), String::new());
    for file in &files.file {
        // Not the directory, which is new whenever an archive is unpacked.
        println!("cargo::rerun-if-changed=proto/{}", file.name());
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                writeln!(method_paths, "    {path:?},")?;
                if service.name() == "ControlPlane" && !method.client_streaming() {
                    let mut messages = files.file.iter().flat_map(|file| &file.message_type);
                    let request = messages.find(|message| message.name() == type_name(method.input_type()));
                    let request = request.ok_or("a request is not defined")?;
                    let accessors = request.field.iter().map(|field| match field.name() {
                        "by" => ", user_mut = by",
                        "by_scope" => ", scope_mut = by_scope",
                        _ => "",
                    });
                    let accessors: String = accessors.collect();
                    let mut response = format!("proto::{}", type_name(method.output_type()));
                    if method.server_streaming() {
                        response = format!("tonic::Streaming<{response}>");
                    }
                    let (request, method) = (request.name(), snake_case(method.name()));
                    writeln!(calls, "call!({request}, {method}, {response}{accessors});")?;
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
        // Serializes labels and variables in a deterministic order, and matches the types of `mosec_types`.
        .btree_map(".")
        .bytes(".mosec.raft.v1")
        // Avoids copies, because chunks are slices of one buffer and may be sent to several members.
        .bytes(".mosec.control.v1.BundleChunk")
        .bytes(".mosec.control.v1.BackupChunk")
        // These messages contain values of secrets, or a private key.
        .skip_debug([
            ".mosec.control.v1.AuthorityKey",
            ".mosec.control.v1.SetSecretRequest",
            ".mosec.control.v1.GetSecretsResponse",
        ])
        .compile_fds(files)?;
    Ok(())
}

/// Returns the name of a message without its package.
fn type_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

fn snake_case(name: &str) -> String {
    let mut result = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !result.is_empty() {
            result.push('_');
        }
        result.push(letter.to_ascii_lowercase());
    }
    result
}

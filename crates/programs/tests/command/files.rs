//! Tests what `mosectl deploy` says about the files that it uploads.

use std::fs;

use crate::harness::User;

#[test]
fn uploads_are_listed_without_a_cluster_and_summarized_with_one() {
    let user = User::new();
    for (name, text) in [
        (".gitignore", "*.onnx"),
        ("m.py", ""),
        ("model.onnx", ""),
        (".env", ""),
    ] {
        fs::write(user.path("service").join(name), text).unwrap();
    }
    let listed = user.run(&["deploy", "pipeline.yaml", "--list-files"]);
    listed.assert_output(".env\n.gitignore\nm.py\n");
    let warning = "warning: .env may contain secrets";
    for expected in ["left out model.onnx: ignored by /", warning] {
        assert!(listed.err.contains(expected), "{}", listed.err);
    }
    let _up = user.start_cluster(&[]);
    let planned = user.run(&["plan", "-f", "pipeline.yaml"]);
    for expected in ["left out: model.onnx (", warning] {
        assert!(planned.err.contains(expected), "{}", planned.err);
    }
}

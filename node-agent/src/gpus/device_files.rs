//! Creates the device files of NVIDIA's driver for isolated workers.
//!
//! After a boot, the first CUDA program runs the setuid program `nvidia-modprobe` for this. Isolated workers cannot.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

/// The file that CUDA needs in addition to those of the GPUs.
const UNIFIED_MEMORY: &str = "/dev/nvidia-uvm";
/// The first command creates the file of each GPU, and the second one loads the module for [`UNIFIED_MEMORY`].
const COMMANDS: [(&str, &[&str]); 2] = [("nvidia-smi", &["-L"]), ("nvidia-modprobe", &["-u", "-c=0"])];

/// Creates the files if they are missing and the programs are installed. Blocks.
pub(crate) fn create_device_files() {
    if Path::new(UNIFIED_MEMORY).exists() {
        return;
    }
    for (program, arguments) in COMMANDS {
        match Command::new(program)
            .args(arguments)
            .stdout(Stdio::null())
            .status()
        {
            Ok(status) if status.success() => {}
            // The GPUs are of another maker, or the host of a container creates the files.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => tracing::warn!(program, ?result, "cannot create the device files that CUDA needs"),
        }
    }
}

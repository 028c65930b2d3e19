//! The `mosectl` command.

#[global_allocator]
static ALLOCATOR: mosec_telemetry::Allocator = mosec_telemetry::Allocator;

fn main() -> std::process::ExitCode {
    mosec_programs::cli::main(mosec_commit::version!(), std::env::args_os().collect()).into()
}

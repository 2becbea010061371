//! The `godwit` program.

#![deny(unsafe_code)]

use std::process::ExitCode;

#[allow(unsafe_code)]
mod host_names;

fn main() -> ExitCode {
    host_names::use_no_services_of_the_host();
    godwit_system::version::set_commit(godwit_commit::commit!());
    godwit_node::cli::main()
}

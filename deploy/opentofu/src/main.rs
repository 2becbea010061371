//! A provider for OpenTofu and Terraform. It reaches the cluster by running the `godwit` program (decision 85).
//!
//! `server` and `protocol` speak the plugin protocol, `schema` and `view` describe the resources, `plan` and `change`
//! decide and act, and `godwit` runs the program.

mod change;
mod godwit;
mod manifest;
mod plan;
mod protocol;
mod provider;
mod schema;
mod server;
mod value;
mod view;

use std::process::ExitCode;

fn main() -> ExitCode {
    if std::env::var_os("TF_PLUGIN_MAGIC_COOKIE").is_none() {
        eprintln!("this is a plugin that OpenTofu starts; see docs/guide/opentofu.md");
        return ExitCode::from(2);
    }
    match server::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot serve the provider: {error}");
            ExitCode::FAILURE
        }
    }
}

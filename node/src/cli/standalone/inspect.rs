//! `godwit snapshot inspect`.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_proto::guest::{GuestSpec, Kernel, SerialSpec};
use godwit_proto::process::Overrides;
use godwit_vmm::guest::snapshot_spec;
use serde_json::{Value, json};

use crate::cli::common::format::Format;
use crate::cli::common::output::Output;

/// Show the VM stored in a snapshot
///
/// Verifies the entire state file. Memory is verified when the snapshot is restored.
#[derive(Args, Debug)]
pub(crate) struct Inspect {
    /// Snapshot directory
    dir: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    output: Format,
}

impl Inspect {
    pub(crate) fn execute(&self) -> ExitCode {
        let spec = match snapshot_spec(&self.dir, &Overrides::default()) {
            Ok(spec) => spec,
            Err(error) => return Output::default().fail(&error.coded()),
        };
        let text = match self.output.is_for_people() {
            true => spec_text(&spec),
            false => self.output.one_of_many(&spec_json(&spec)),
        };
        // The reader of stdout may have closed it, which is not an error.
        let _ = writeln!(std::io::stdout(), "{text}");
        ExitCode::SUCCESS
    }
}

fn kernel(spec: &GuestSpec) -> &str {
    match &spec.boot.kernel {
        Kernel::BuiltIn => "built-in",
        Kernel::File(path)
        | Kernel::Firmware(path)
        | Kernel::CloudHv(path)
        | Kernel::Bios(path) => path,
    }
}

fn end(spec: &SerialSpec) -> String {
    match spec {
        SerialSpec::Null => "null".into(),
        SerialSpec::Stdio => "stdio".into(),
        SerialSpec::File(path) => format!("file:{path}"),
        SerialSpec::Socket(path) => format!("socket:{path}"),
    }
}

fn spec_json(spec: &GuestSpec) -> Value {
    json!({
        "name": spec.name,
        "vcpus": spec.vcpus,
        "memory_bytes": spec.memory.size_bytes,
        "cpu_profile": spec.cpu_profile,
        "kernel": kernel(spec),
        "initrd": spec.boot.initrd,
        "cmdline": spec.boot.cmdline,
        "serial": end(&spec.serial),
        "console": spec.console.as_ref().map(end),
        "rng": spec.rng,
        "disks": spec.disks.iter().map(|disk| json!({
            "id": disk.id, "path": disk.path, "read_only": disk.read_only, "queues": disk.queue_count(),
        })).collect::<Vec<_>>(),
        "nets": spec.nets.iter().map(|net| json!({
            "id": net.id, "tap": net.tap, "queue_pairs": net.queue_pairs,
        })).collect::<Vec<_>>(),
    })
}

fn spec_text(spec: &GuestSpec) -> String {
    let mut lines = vec![
        format!("name     {}", spec.name),
        format!("vcpus    {} ({})", spec.vcpus, spec.cpu_profile),
        format!("memory   {} MiB", spec.memory.size_bytes >> 20),
        format!("kernel   {}", kernel(spec)),
        format!(
            "cmdline  {}",
            spec.boot.cmdline.as_deref().unwrap_or("default")
        ),
        format!("serial   {}", end(&spec.serial)),
    ];
    if let Some(console) = &spec.console {
        lines.push(format!("console  {}", end(console)));
    }
    for disk in &spec.disks {
        lines.push(format!("disk     {} {}", disk.id, disk.path));
    }
    for net in &spec.nets {
        lines.push(format!("net      {} {}", net.id, net.tap));
    }
    lines.join("\n")
}

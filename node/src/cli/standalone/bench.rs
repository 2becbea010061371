//! `godwit bench`.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use godwit_proto::codes::CodedError;
use godwit_proto::process::MigrateRequest;
use tracing::level_filters::LevelFilter;

use godwit_system::address;
use godwit_system::size::Size;

use super::migrate::print;
use crate::bench::{self, Workload};
use crate::cli::common::format::FormatArgs;
use crate::cli::common::output::{Output, log_to};
use crate::cli::common::terms::Terms;
use crate::cli::common::token::TokenArgs;

const EXAMPLES: &str = "\
Examples:
  godwit receive --bench --listen 192.0.2.7:7401                 (on one host)
  godwit bench migrate --to 192.0.2.7:7401 --token -             (on another)
  godwit bench migrate --to ... --token - --times 20 --memory 4G \\
      --dirty 1G --rate 50000 --pattern zipf --mode pre-copy

The benchmark uses the built-in test guest and measures both hosts and the link
between them. Downtime is measured on the source, from the request to pause the VM
until the source learns that the VM is running on the target.";

/// Benchmark this host
#[derive(Subcommand, Debug)]
pub(crate) enum Bench {
    Migrate(Box<BenchMigrate>),
}

impl Bench {
    pub(crate) fn execute(&self) -> ExitCode {
        match self {
            Self::Migrate(command) => command.execute(),
        }
    }
}

/// Migrate test VMs to `godwit receive --bench` one at a time, and summarize the migration reports
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchMigrate {
    /// Address of `godwit receive --bench`; up to 8, repeated or comma-separated [default: the addresses in the token]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = address::of_other)]
    to: Vec<String>,
    #[command(flatten)]
    token: TokenArgs,
    /// Number of VMs to migrate, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    times: u32,
    /// Memory per VM
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    memory: Size,
    /// Number of vCPUs per VM
    #[arg(long, value_name = "N", default_value_t = 1)]
    cpus: u32,
    /// Amount of memory that each guest keeps dirtying, before and during its migration
    #[arg(long, value_name = "SIZE", default_value = "256M")]
    dirty: Size,
    /// Dirty rate of each guest, in pages per second; 0 means unlimited
    #[arg(long, value_name = "PAGES", default_value_t = 10_000)]
    rate: u64,
    /// Order in which the guest writes pages
    #[arg(long, value_enum, value_name = "ORDER", default_value_t = Pattern::Seq)]
    pattern: Pattern,
    /// Overwrite whole pages with this percentage of random words, instead of changing 8 bytes per page
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    entropy: Option<u8>,
    #[command(flatten)]
    terms: Terms,
    #[command(flatten)]
    format: FormatArgs,
    /// Log level on stderr: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    log: LevelFilter,
}

/// The order in which the guest writes pages.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum Pattern {
    Seq,
    Random,
    Zipf,
}

impl BenchMigrate {
    fn execute(&self) -> ExitCode {
        log_to(self.log, None);
        let output = self.format.output();
        output.finish(self.run(output))
    }

    fn run(&self, output: Output) -> Result<(), CodedError> {
        let workload = Workload {
            memory_bytes: self.memory.0,
            vcpus: self.cpus,
            dirty_bytes: self.dirty.0,
            dirty_rate: self.rate,
            pattern: match self.pattern {
                Pattern::Seq => "seq",
                Pattern::Random => "random",
                Pattern::Zipf => "zipf",
            },
            entropy: self.entropy,
        };
        let request = MigrateRequest {
            to: self.to.join(","),
            token: self.token.read()?,
            asked_by: std::env::var("USER").unwrap_or_default(),
            why: "benchmark".into(),
            terms: self.terms.told(),
            ..MigrateRequest::default()
        };
        let measured = bench::migrate(&workload, &request, self.times, |trip| {
            if output.is_for_people() {
                output.say(trip);
            }
        })?;
        match output.is_for_people() {
            true => print(measured.to_string().trim_end()),
            false => print(&output.format.one_of_many(&measured.json())),
        }
    }
}

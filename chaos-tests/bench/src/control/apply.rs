//! `godwit apply` of 1,000 unchanged VMs, from a file that was written by hand and from an export. The time is that of the
//! whole command, and a write is a VM whose revision has changed.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Instant;

use godwit_lab::{Lab, Options};
use godwit_proto::api::Guest;

use super::nodes::until_current_level;
use super::system;
use crate::{Aim, Bench, BenchError, Row, Samples, godwit};

const VMS: usize = 1000;

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut lab = Lab::new(Options {
        fast_leases: false,
        ..Options::new(godwit::program()?, "bench", &["a"])
    })?;
    lab.form()?;
    until_current_level(&lab)?;
    let (written, exported) = (lab.dir().join("written"), lab.dir().join("exported"));
    let vms = (0..VMS).map(|n| {
        format!("- {{name: vm-{n}, memory: 64M, intent: stopped, labels: {{number: {n}}}}}")
    });
    fs::write(&written, Vec::from_iter(vms).join("\n")).map_err(system("write a file"))?;
    apply(
        &lab,
        &written,
        &format!("{VMS} created, 0 updated, 0 unchanged"),
    )?;
    let export = run(&lab, &["vm", "list", "-o", "yaml"])?;
    fs::write(&exported, export).map_err(system("write a file"))?;

    let unchanged = format!("0 created, 0 updated, {VMS} unchanged");
    let mut rows = Vec::new();
    for (name, file) in [("written by hand", &written), ("exported", &exported)] {
        let (before, mut times, mut writes) = (revisions(&lab)?, Samples::new(), Samples::new());
        for _ in 0..bench.runs() {
            let began = Instant::now();
            apply(&lab, file, &unchanged)?;
            times.push_ms(began.elapsed());
        }
        let pairs = before.into_iter().zip(revisions(&lab)?);
        writes.push(pairs.filter(|(old, new)| old != new).count() as f64);
        let what = format!("`apply` of {VMS} unchanged VMs, {name}");
        rows.push(Row::new(what.as_str(), "ms", &times, Aim::AtMost(1000.0)));
        rows.push(Row::new(what, "writes", &writes, Aim::AtMost(0.0)));
    }
    Ok(rows)
}

fn revisions(lab: &Lab) -> Result<Vec<u64>, BenchError> {
    let vms = lab.api(0).list::<Guest>().wait()?.items;
    Ok(vms.iter().map(|vm| vm.revision).collect())
}

fn apply(lab: &Lab, file: &Path, summary: &str) -> Result<(), BenchError> {
    let printed = run(lab, &["apply", "-f", &file.to_string_lossy()])?;
    match printed.lines().last().unwrap_or_default() {
        last if last == summary => Ok(()),
        last => Err(BenchError::NotSeen {
            program: "godwit apply".into(),
            expected: summary.into(),
            said: last.into(),
        }),
    }
}

/// The output of a command. It is not polled for, which would round its time up.
fn run(lab: &Lab, arguments: &[&str]) -> Result<String, BenchError> {
    let mut command = lab.operator_command(0);
    command.args(arguments).arg("--socket").arg(lab.socket(0));
    let output = command.output().map_err(system("run godwit"))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(system("run godwit")(io::Error::other(text)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

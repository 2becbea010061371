//! What KVM's path costs in this revision and in another, where there may be no `/dev/kvm`.
//!
//! Both measure themselves in turn in one emulated host with a KVM of its own, whose clock passes with the instructions
//! that it executes: other load on the machine changes nothing, and a few percent can be told apart.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use godwit_chaos_tests::nested::{Carried, Host, HostSpec};
use serde_json::Value;

use super::super::{Aim, Bench, BenchError, Row, Samples, rounds};
use super::pause;

/// The `bench` of another revision.
const OTHER: &str = "GODWIT_BENCH_BEFORE";
const THIS: &str = "/opt/godwit/bench";
const BEFORE: &str = "/opt/godwit/bench-before";
/// On the host's own clock.
const LIMIT: Duration = Duration::from_secs(300);
/// On this machine's.
const ALL: Duration = Duration::from_secs(1500);
/// Beyond the spread of two runs of the same program.
const AIM: Aim = Aim::AtMostOfPeer(1.05);

/// By row: what this revision took, and the other.
type Found = BTreeMap<String, [Samples; 2]>;

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some(before) = std::env::var_os(OTHER) else {
        eprintln!(
            "bench: skipped: set {OTHER} to the `bench` binary of another revision to compare with"
        );
        return Ok(Vec::new());
    };
    let Some(assets) = bench.peer.as_ref().and_then(|peer| peer.assets()) else {
        return Err(BenchError::Peer("no emulated host is available".into()));
    };
    let this = std::env::current_exe().map_err(|source| BenchError::System {
        doing: "locate this binary".into(),
        source,
    })?;
    let mut spec = HostSpec::new("instructions");
    spec.cpus = 1;
    spec.own_time = true;
    spec.lifetime = LIMIT * 10;
    for (from, to) in [(this, THIS), (PathBuf::from(before), BEFORE)] {
        let to = to.to_owned();
        spec.content.programs.push(Carried { from, to });
    }
    let host = Host::boot(assets, &spec)?;
    let mut found = Found::new();
    rounds(bench.repeats(2, 5), ALL, || {
        for (which, program) in [THIS, BEFORE].into_iter().enumerate() {
            let command = format!(
                "cd /scratch && GODWIT_BIN=/scratch/none TMPDIR=/scratch \
                 {program} run --quick --json --only '{}' 2>/scratch/said || tail -n 5 /scratch/said",
                pause::NAME
            );
            let said = host.check(&command, LIMIT)?;
            note(&mut found, which, &said)?;
        }
        Ok(())
    })?;
    let row = |(what, [this, before]): (&String, &[Samples; 2])| {
        Row::new(format!("instruction-counted time: {what}"), "ms", this, AIM)
            .beside("the other revision", before)
    };
    Ok(found.iter().map(row).collect())
}

/// Adds the medians of a document of one of the two.
fn note(found: &mut Found, which: usize, said: &str) -> Result<(), BenchError> {
    let wrong = |key: &str| BenchError::Report {
        line: said.to_owned(),
        key: key.to_owned(),
    };
    let document: Value = serde_json::from_str(said).map_err(|_| wrong("document"))?;
    let rows = document["rows"].as_array().filter(|rows| !rows.is_empty());
    for row in rows.ok_or_else(|| wrong("rows"))? {
        let (Some(what), Some(value)) = (row["what"].as_str(), row["godwit"].as_f64()) else {
            return Err(wrong("value"));
        };
        found.entry(what.to_owned()).or_default()[which].push(value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_kept_by_row_and_revision() {
        let mut found = Found::new();
        let said = r#"{"rows": [{"what": "pause", "godwit": 0.5}]}"#;
        note(&mut found, 0, said).unwrap();
        note(&mut found, 1, &said.replace("0.5", "0.25")).unwrap();
        let medians = found["pause"].each_ref().map(Samples::median);
        assert_eq!(medians, [Some(0.5), Some(0.25)]);
        for wrong in [
            "bench: FAILED",
            "{}",
            r#"{"rows": []}"#,
            r#"{"rows": [{}]}"#,
        ] {
            note(&mut found, 0, wrong).unwrap_err();
        }
    }
}

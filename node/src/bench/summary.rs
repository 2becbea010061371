//! Summarises the receipts of several trips.

use std::fmt;
use std::time::Duration;

use godwit_migration::report::{Phase, Receipt};
use serde_json::{Value, json};

use super::Workload;

/// The trips of a benchmark.
#[derive(Clone, Debug)]
pub struct Measured {
    workload: Workload,
    receipts: Vec<Receipt>,
}

/// The median, the least and the greatest of several values.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Spread {
    median: f64,
    least: f64,
    most: f64,
}

impl Spread {
    /// The spread of `values`; `None` if there are none.
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let (&least, &most) = (values.first()?, values.last()?);
        let middle = values.len() / 2;
        let median = match values.len() % 2 {
            0 => f64::midpoint(values[middle - 1], values[middle]),
            _ => values[middle],
        };
        Some(Self {
            median,
            least,
            most,
        })
    }

    fn json(self) -> Value {
        json!({ "median": self.median, "min": self.least, "max": self.most })
    }
}

impl Measured {
    pub(super) fn new(workload: Workload, receipts: Vec<Receipt>) -> Self {
        Self { workload, receipts }
    }

    fn rows(&self) -> [(&'static str, &'static str, Option<Spread>); 6] {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        // The spread of `value` over the trips that have it.
        let row = |name, unit, value: &dyn Fn(&Receipt) -> Option<f64>| {
            let values = self.receipts.iter().filter_map(value);
            (name, unit, Spread::of(values))
        };
        let rate = |bytes, receipt: &Receipt| Some(mib(bytes) / copying(receipt)?.as_secs_f64());
        [
            row("blackout", "ms", &|r| Some(ms(r.blackout?.total))),
            row("total", "ms", &|r| Some(ms(r.total))),
            row("sent", "MiB", &|r| Some(mib(r.bytes.total()))),
            row("wire", "MiB/s", &|r| rate(r.bytes.total(), r)),
            row("memory", "MiB/s", &|r| rate(r.memory_bytes, r)),
            row("rounds", "", &|r| Some(f64::from(r.rounds_total))),
        ]
    }

    /// The result as JSON: the workload, medians and spreads, and every receipt.
    #[must_use]
    pub fn json(&self) -> Value {
        let rows = self.rows();
        let rows = rows.into_iter().filter_map(|(name, unit, spread)| {
            let key = match unit {
                "" => name.to_owned(),
                unit => format!("{name}_{}", unit.to_lowercase().replace('/', "_per_")),
            };
            Some((key, spread?.json()))
        });
        let workload = &self.workload;
        json!({
            "trips": self.receipts.len(),
            "guest": {
                "memory_bytes": workload.memory_bytes,
                "vcpus": workload.vcpus,
                "dirty_bytes": workload.dirty_bytes,
                "dirty_pages_per_s": workload.dirty_rate,
                "pattern": workload.pattern,
                "entropy_percent": workload.entropy,
            },
            "measured": rows.collect::<serde_json::Map<String, Value>>(),
            "receipts": self.receipts,
        })
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<10} {:>10} {:>10} {:>10}", "", "median", "min", "max")?;
        for (name, unit, spread) in self.rows() {
            if let Some(spread) = spread {
                let (median, least, most) = (spread.median, spread.least, spread.most);
                // The row's name is also its JSON key, which stays.
                let name = if name == "blackout" { "downtime" } else { name };
                writeln!(
                    f,
                    "{name:<10} {median:>10.2} {least:>10.2} {most:>10.2}  {unit}"
                )?;
            }
        }
        Ok(())
    }
}

/// One trip in one line.
pub(super) fn line(receipt: &Receipt) -> String {
    format!(
        "downtime {:.2} ms, {:.0} ms total, {:.1} MiB sent",
        receipt
            .blackout
            .map_or(0.0, |blackout| blackout.total.as_secs_f64() * 1e3),
        receipt.total.as_secs_f64() * 1e3,
        mib(receipt.bytes.total())
    )
}

/// The time from the first page to the end, without the time in which the target built the guest.
fn copying(receipt: &Receipt) -> Option<Duration> {
    let prepared = receipt
        .phases
        .iter()
        .find(|time| time.phase != Phase::Preparing)?;
    let time = receipt.total.checked_sub(prepared.began)?;
    (!time.is_zero()).then_some(time)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_and_the_ends_of_values_are_found_in_any_order() {
        let spread = |values: &[f64]| {
            Spread::of(values.iter().copied()).map(|it| [it.least, it.median, it.most])
        };
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[3.0]), Some([3.0; 3]));
        assert_eq!(spread(&[9.0, 1.0, 2.0]), Some([1.0, 2.0, 9.0]));
        assert_eq!(spread(&[9.0, 1.0, 2.0, 3.0]), Some([1.0, 2.5, 9.0]));
    }
}
